"""Tasks that hold a database connection until the test lets them finish."""

from __future__ import annotations

from tests.support.scene import Scene
from tests.support.servers.postgres import Postgres


def start_waiting(scene: Scene, count: int) -> list[str]:
    return scene.send_each("query_and_wait", [(number,) for number in range(count)])


def queried(scene: Scene) -> int:
    return len(list(scene.folder.glob("queried-*")))


def finish(scene: Scene, ids: list[str]) -> None:
    (scene.folder / "go").touch()
    assert [scene.outcome(each) for each in ids] == [None] * len(ids)


def connections_of(server: Postgres, user: str) -> int:
    return int(server.execute(f"SELECT count(*) FROM pg_stat_activity WHERE usename = '{user}'")[0][0])
