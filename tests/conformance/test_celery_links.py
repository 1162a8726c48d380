"""Links, errbacks and chains: the same calls through Celery's client and ours, to Celery's worker and ours.

Celery's client with Celery's worker is the reference: the other combinations must record the same.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import celery
import pytest

from tests.support.celery_compat.either_tasks import ShopError
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene

OURS, THEIRS = "to-ours", "to-theirs"  # the queue of each worker


@dataclass
class Place:
    """Both workers, each on its queue of one broker, and both clients."""

    scene: Scene

    def transcript(self, play: Play, client: Any, queue: str) -> list[dict[str, Any]]:
        """Return the sorted journal entries of ``play``'s tasks, with each id replaced by its task's name."""
        journal = self.scene.journal
        before = len(journal.lines())
        result = play.begin(Caller(client, queue))
        wait_until(lambda: len(journal.lines()) - before >= play.notes, 20.0, f"{play.notes} notes")
        if play.result is not None:
            assert result.get(timeout=20) == play.result
        lines = [plain(line) for line in journal.lines()[before:]]
        names = {line["id"]: f"{line['name']}{line.get('args', '')}" for line in lines if "name" in line}
        named = [{key: names.get(str(value), value) for key, value in line.items()} for line in lines]
        return sorted(named, key=repr)


def plain(line: dict[str, Any]) -> dict[str, Any]:
    """Return a journal entry without the fields that only greenworker's tasks have.

    Celery makes a retry a child of the previous attempt, under the same id.
    """
    dropped = {"task", "at", *(["retries"] if "errback" in line else ["parent"] if line["retries"] else [])}
    return {key: value for key, value in line.items() if key not in dropped}


@dataclass
class Caller:
    """Sends through either client, since both have the same API."""

    client: Any
    queue: str

    def send(self, name: str, *args: Any, **options: Any) -> Any:
        return self.client.send_task(f"shop.{name}", args, queue=self.queue, **options)

    def sign(self, name: str, *args: Any, **more: Any) -> Any:
        return self.client.signature(f"shop.{name}", args, queue=self.queue, **more)


@dataclass(frozen=True)
class Play:
    """A call, the number of journal entries that it produces, and its result (None: not checked)."""

    begin: Callable[[Caller], Any]
    notes: int
    result: Any = None


PLAYS = {
    "link": Play(lambda c: c.send("total", 1, 2, link=c.sign("total", 10)), 2, 3),
    "links": Play(lambda c: c.send("total", 1, link=[c.sign("total", 10), c.sign("total", 20, immutable=True)]), 3, 1),
    "link of a link": Play(lambda c: c.send("total", 1, link=linked(c.sign("total", 2), c)), 3, 1),
    "link of a task without result": Play(lambda c: c.send("total_quietly", 1, link=c.sign("total", 10)), 2),
    "link after retries": Play(lambda c: c.send("flaky", 2, link=c.sign("total", 10)), 4, 2),
    "errback that is called": Play(lambda c: c.send("fails", "no", link_error=c.sign("errback")), 2),
    "errback with arguments": Play(lambda c: c.send("fails", "no", link_error=c.sign("errback", 7)), 2),
    "errback that is sent": Play(lambda c: c.send("fails", "no", link_error=c.sign("old_errback", 1)), 2),
    "errback after retries": Play(
        lambda c: c.send("flaky", 9, link_error=[c.sign("old_errback"), c.sign("errback")]), 8
    ),
}


def linked(signature: Any, caller: Caller) -> Any:
    signature.link(caller.sign("total", 4))
    return signature


@pytest.fixture(scope="module", params=["rabbitmq", pytest.param("redis", marks=pytest.mark.full)])
def place(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Place]:
    scene = open_module_scene(request.param, results="redis", worker={"queues": OURS})
    with scene.celery_worker("celery", "-Q", THEIRS):
        scene.start("worker")
        yield Place(scene)


@pytest.mark.parametrize("name", PLAYS)
def test_links_behave_as_in_celery(place: Place, name: str) -> None:
    play, celery, ours = PLAYS[name], place.scene.celery, place.scene.client
    expected = place.transcript(play, celery, THEIRS)
    assert len(expected) == play.notes
    assert place.transcript(play, celery, OURS) == expected
    assert place.transcript(play, ours, THEIRS) == expected
    assert place.transcript(play, ours, OURS) == expected


def test_chain_completes_and_stores_the_result_of_each_step(place: Place) -> None:
    caller = Caller(place.scene.celery, OURS)
    chain = celery.chain(caller.sign("total", 1), caller.sign("total", 10), caller.sign("total", 100))
    last = chain.apply_async()
    assert last.get(timeout=20) == 111
    assert (last.parent.get(timeout=20), last.parent.parent.get(timeout=20)) == (11, 1)
    assert [child.id for child in last.parent.children] == [last.id]
    assert [value for _, value in last.parent.parent.collect()] == [1, 11, 111]


def test_failed_step_fails_the_rest_of_its_chain(place: Place) -> None:
    caller = Caller(place.scene.celery, OURS)
    chain = celery.chain(caller.sign("fails", "no"), caller.sign("total", 10), caller.sign("total", 100))
    last = chain.apply_async()
    with pytest.raises(ShopError, match="no"):
        last.get(timeout=20)
    wait_until(lambda: (last.state, last.parent.state) == ("FAILURE", "FAILURE"), 10.0, "the chain's results")


def test_a_plain_group_works(place: Place) -> None:
    caller = Caller(place.scene.celery, OURS)
    group = celery.group(caller.sign("total", number) for number in range(5))
    assert sorted(group.apply_async().get(timeout=20)) == [0, 1, 2, 3, 4]


def test_a_chord_sends_its_body(place: Place) -> None:
    caller = Caller(place.scene.celery, OURS)
    header = [caller.sign("total", number) for number in range(3)]
    assert celery.chord(header)(caller.sign("total", 7).set(immutable=True)).get(timeout=20) == 7
