"""StateDB: a node's control state survives a restart, and errors in the file never stop the worker."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from greenworker.app.app import App
from greenworker.settings import load_settings
from greenworker.worker.controller import WorkController
from greenworker.worker.state_db import CLOCK_AHEAD, MAX_OWNERS, SAVE_INTERVAL, StateDB, StateFile
from greenworker.worker.state_owner import StateOwner
from greenworker.worker.steps import STEPS
from tests.support.bootsteps.stress import stress_step_state
from tests.support.greenproc import run_python
from tests.support.programs import load_program

MakeController = Callable[[], WorkController]
OWNER = StateOwner("shop", ["redis localhost/"])


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "state" / "shop@host.state.db"


@pytest.fixture
def make_controller(tmp_path: Path) -> Iterator[MakeController]:
    """Return a factory for controllers of one node, with only the timer step started."""
    apps: list[App] = []
    controllers: list[WorkController] = []

    def make() -> WorkController:
        overrides = {
            ("worker", "pool"): "threads",
            ("worker", "name"): "shop@host",
            ("worker", "state_directory"): str(tmp_path / "state"),
            ("broker", "url"): f"sqlite:///{tmp_path}/broker.db",
        }
        app = App("state", settings=load_settings(overrides=overrides, environ={}))
        apps.append(app)
        controllers.append(WorkController(app, app.settings, STEPS))
        controllers[-1].blueprint.step("timer").start(controllers[-1])
        return controllers[-1]

    yield make
    for controller in controllers:
        controller.blueprint.step("timer").stop(controller)
    for app in apps:
        app.close()


def written(path: Path, name: str) -> list[str]:
    """Return the keys of a table as another process would read them."""
    with closing(sqlite3.connect(path)) as connection:
        rows = connection.execute("SELECT key FROM kept WHERE name = ? ORDER BY position", (name,))
        return [key for (key,) in rows]


def test_state_db_step_keeps_start_stop_contract(make_controller: MakeController, path: Path) -> None:
    probes = iter(range(1_000))

    def running(step: StateDB) -> bool:
        probe = f"probe {next(probes)}"
        step.revocations.revoke([probe])
        return path.exists() and probe in written(path, "revoked")

    stress_step_state(StateDB, make_controller, running)


def test_state_is_restored_after_kill(make_controller: MakeController) -> None:
    first = make_controller()
    step = first.blueprint.step("state_db")
    step.start(first)
    step.revocations.revoke(["a", "b", "c"])
    step.revocations.revoke(["a"])
    step.revocations.revoke_stamped(["tenant=x"])
    step.paused_queues.put({"mail": "now", "slow": "now"})
    step.paused_queues.remove("slow")
    step.changed_limits.put({"shop.add": {"rate_limit": "1/s"}})
    step.logical_clock.adjust(5_000)
    # The step is not stopped, which leaves the file as a SIGKILL would.

    second = make_controller()
    restored = second.blueprint.step("state_db")
    restored.start(second)
    assert restored.revocations.listing() == ["b", "c", "a"]
    assert restored.revocations.stamps() == ["tenant=x"]
    assert restored.paused_queues.entries == {"mail": "now"}
    assert restored.changed_limits.entries == {"shop.add": {"rate_limit": "1/s"}}
    restored.stop(second)
    step.stop(first)


def test_logical_clock_is_monotonic_across_restarts(make_controller: MakeController) -> None:
    def run(ticks: int, *, killed: bool) -> tuple[int, int]:
        controller = make_controller()
        step = controller.blueprint.step("state_db")
        step.start(controller)
        began = step.logical_clock.value
        ended = step.logical_clock.adjust(began + ticks)
        if not killed:
            step.stop(controller)
        return began, ended

    assert SAVE_INTERVAL * 10_000 < CLOCK_AHEAD, "10,000 events a second between two looks at it"
    _, ended = run(5, killed=False)
    began, ended_2 = run(900_000, killed=True)
    assert ended < began < ended + 10
    began, _ = run(1, killed=False)
    assert began > ended_2


def damage_head(path: Path) -> None:
    path.write_bytes(b"no database at all, but long enough to look like one" * 100)


def damage_middle(path: Path) -> None:
    content = bytearray(path.read_bytes())
    content[len(content) // 4 : len(content) * 3 // 4] = b"\xff" * (len(content) // 2)
    path.write_bytes(content)


def damage_text(path: Path) -> None:
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("UPDATE kept SET value = 'no JSON'")


@pytest.mark.parametrize("damage", [damage_head, damage_middle, damage_text])
def test_corrupt_file_is_moved_aside_and_logged(
    damage: Callable[[Path], None], path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = StateFile(path, OWNER)
    revoked = file.table("revoked")
    file.open()
    revoked.put({f"task {number}": True for number in range(500)})
    file.close()
    damage(path)

    file = StateFile(path, OWNER)
    revoked = file.table("revoked")
    file.open()
    assert revoked.entries == {}
    revoked.put({"new": True})
    file.close()
    assert written(path, "revoked") == ["new"]
    assert (path.parent / "shop@host.state.damaged.db").exists()
    (record,) = caplog.records
    assert f"{path} is damaged (" in record.getMessage()
    assert "shop@host.state.damaged.db and replaced with an empty one" in record.getMessage()


def test_unusable_state_directory_is_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "state").write_text("a file where the folder should be")
    file = StateFile(tmp_path / "state" / "shop@host.state.db", OWNER)
    revoked = file.table("revoked")
    file.open()
    for number in range(3):
        revoked.put({str(number): True})
    assert list(revoked.entries) == ["0", "1", "2"]
    file.close()
    (record,) = caplog.records
    assert "will be lost when this worker exits: state of this node: cannot open" in record.getMessage()


def test_full_disk_is_logged_once_and_writes_catch_up(path: Path) -> None:
    """The process simulates a full disk by limiting its own file size."""
    said = run_python(
        load_program("state_db/full_disk"),
        str(path),
    ).splitlines()
    assert [line.split()[0] for line in said] == ["ERROR", "WARNING"], said
    assert "is lost if this worker exits" in said[0]
    assert written(path, "revoked") == ["before", "meanwhile 0", "meanwhile 1", "meanwhile 2", "after"]
    assert written(path, "paused") == ["mail"]


def owner_of(url: str, name: str = "shop") -> StateOwner:
    settings = load_settings(overrides={("broker", "url"): url}, environ={})
    with App(name, settings=settings, set_as_current=False) as app:
        return StateOwner.of(app, settings)


def visit(path: Path, owner: StateOwner, *keys: str) -> list[str]:
    """Return the keys that ``owner`` finds, and add ``keys``."""
    with closing(StateFile(path, owner)) as file:
        table = file.table("revoked")
        file.open()
        found = list(table.entries)
        table.put(dict.fromkeys(keys, True))
    return found


@pytest.mark.parametrize(
    ("before", "after", "is_same"),
    [
        ("amqp://shop:secret@one/shop", "pyamqp://other:new@ONE:5672/shop?heartbeat=5", True),
        ("amqp://one//", "amqp://two/%2F;amqp://one", True),
        ("amqp://one/shop", "amqp://one/blog", False),
        ("amqp://one", "redis://one", False),
        ("redis://:secret@one", "rediss://:new@one:6379/0", True),
        ("redis://one/0", "redis://one/1", False),
        ("redis://one:6379", "redis://one:6380", False),
        ("sentinel://a;sentinel://b/0?master_name=m", "sentinel://c;sentinel://b/0?master_name=m", True),
        ("sentinel://a/0?master_name=shop", "sentinel://a/0?master_name=blog", False),
        ("postgresql://u:secret@one/shop", "postgresql://two,one/shop?password=secret", True),
        ("postgresql:///?dbname=shop", "postgresql:///?dbname=blog", False),
        ("sqlite:////one/broker.db", "sqlite:////two/broker.db", False),
    ],
)
def test_state_belongs_to_a_broker(path: Path, before: str, after: str, is_same: bool) -> None:
    visit(path, owner_of(before), "a")
    assert visit(path, owner_of(after)) == (["a"] if is_same else [])
    assert b"secret" not in path.read_bytes()


def test_state_belongs_to_an_app_and_follows_its_failover_list(path: Path) -> None:
    visit(path, owner_of("amqp://one"), "of shop")
    assert visit(path, owner_of("amqp://one", "blog"), "of blog") == []
    visit(path, owner_of("amqp://one;amqp://two"))
    assert visit(path, owner_of("amqp://two")) == ["of shop"]
    assert visit(path, owner_of("amqp://one", "blog")) == ["of blog"]


def test_the_owner_that_has_not_started_for_longest_is_forgotten(path: Path) -> None:
    first, second, *others = (StateOwner(str(number), ["redis one/"]) for number in range(MAX_OWNERS + 1))
    visit(path, first, "of first")
    visit(path, second, "of second")
    for owner in others:
        visit(path, owner)
    assert written(path, "revoked") == []
    assert visit(path, second) == ["of second"]
    assert len(written(path, "owners")) == MAX_OWNERS
