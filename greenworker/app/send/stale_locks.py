"""Finds out whether a unique task still waits or runs whose lock was found taken.

Workers of greenworker tell the limits store where the task is, and free its lock when it ends. Nearly always that is
enough. But a queue may have been emptied or deleted, a client killed before it had sent the task, and other workers
tell nothing. So if the store cannot be sure, these are asked, until one of them knows: the results store, the queue,
and all nodes. What nobody has is gone. If it cannot be found out, the task counts as being there.
"""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import field, replace
from functools import cache, partial
from typing import Protocol

from greenworker.app.remote.broadcast import Broadcast, ask, node_queue
from greenworker.app.services import connection_options, limit_store
from greenworker.base.records import record
from greenworker.base.threads import Pacer
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import driver_over, open_any
from greenworker.broker.publisher import CLOCKS_DIFFER, PEEK_TIMEOUT, Publisher, Sought
from greenworker.errors import BrokerError, GreenworkerError, StateFolderError
from greenworker.limits.store import NEVER, ON_ITS_WAY, RUNS, TAKEN, WAITS, Answer, Claim, LimitStore, Work
from greenworker.protocol.results import READY_STATES, ResultMeta
from greenworker.results.store import ResultStore
from greenworker.settings.model import Settings
from greenworker.settings.urls import is_embedded, is_rpc

logger = logging.getLogger(__name__)

SENDING = "sending:"  # and a task's id: the name of its sender's mark
LOOKS = 10  # into a queue while a message may be on its way there
TURN_INTERVAL = 0.01  # seconds between two tries to get the turn at a queue
ASK_TIMEOUT = 1.0  # seconds that nodes have to answer
NODES_KNOWN = 10.0  # seconds for which it is remembered how many nodes there are, so as not to wait for more
UNFINISHED = 20  # tasks without a result, the oldest first, after which the younger ones count as unfinished, too


class Searched(Protocol):
    """What is asked of an App here."""

    @property
    def publisher(self) -> Publisher: ...

    @property
    def limits(self) -> LimitStore: ...

    @property
    def settings(self) -> Settings: ...

    @property
    def results(self) -> ResultStore: ...


@record
class Met:
    """A ``claim`` on the lock of a unique task, and the ``answer`` that another task has it. ``bound_for``: the
    queue of the call that claims, if it names one.
    """

    claim: Claim
    answer: Answer
    bound_for: QueueSpec | None
    answered_at: float = field(default_factory=time.time)

    def spec_of(self, queue: str) -> QueueSpec:
        """What is known of one of its ``queues``."""
        return self.bound_for if self.bound_for and self.bound_for.name == queue else QueueSpec(queue, declare=False)

    @property
    def queues(self) -> tuple[str, ...]:
        """Where the other task may be; empty if that is not known.

        It may have been sent where the equal call goes, and its worker killed while it moved it to another queue.
        """
        queues = {work.queue for work in (self.answer.work, self.claim.work) if work is not None}
        return tuple(sorted(queues)) if all(queues) else ()

    @property
    def sent_at(self) -> float:
        """Since when it may be on that queue (Unix time)."""
        return self.answered_at - (0.0 if self.answer.work is None else self.answer.work.age)


class LostWork:
    """Any greenlet or thread may use it."""

    def __init__(self, app: Searched) -> None:
        self._app = app
        self._nodes: tuple[int, float] | None = None  # how many there are, and until when that counts (monotonic)

    def marks_for(self, claims: Sequence[Claim]) -> list[Claim]:
        """Places to hold from taking these locks until their messages are published.

        Where a message cannot always be searched for, only they tell of a sender that was killed in between.
        """
        return [
            Claim(SENDING + claim.holder, claim.holder, claim.lease, work=Work(WAITS, ""))
            for claim in claims
            if self._is_out_of_sight(claim.work)
        ]

    def among(self, met: Sequence[Met]) -> list[Met]:
        """Those of ``met`` whose task is gone. Takes up to two seconds if there are any."""
        gone = [each for each in met if _is_deleted(each.answer)]
        left = [each for each in met if not _is_deleted(each.answer)]
        try:
            unsent = self._never_sent(left)
            gone += [each for each in left if each.answer.holder in unsent]
            doubtful = [each for each in left if not (each.answer.holder in unsent or self._is_there(each.answer))]
            return [*gone, *self._search(doubtful)] if doubtful else gone
        except GreenworkerError as exc:
            logger.warning("Unique tasks are not sent: whether an equal one still waits cannot be found out: %s", exc)
            return gone

    def note_revoked(self, ids: Iterable[str]) -> None:
        """As ``tell_revoked``, for a worker, whose clients may be Celery's."""
        try:
            self._app.limits.revoked(list(ids))
        except GreenworkerError as exc:
            logger.warning("Equal calls of revoked unique tasks may find their locks taken for a while: %s", exc)

    def _is_out_of_sight(self, work: Work | None) -> bool:
        return work is not None and work.state == WAITS and (work.age < 0 or not self._app.publisher.shows_messages)

    def _never_sent(self, met: Sequence[Met]) -> set[str]:
        """The ids of tasks whose sender still has its mark, and would have given up by now."""
        timeout = self._app.settings.broker.publish_timeout
        asked = [
            Claim(SENDING + each.answer.holder, "", 1.0, places=0)
            for each in met
            if (work := each.answer.work) and self._is_out_of_sight(work) and not 0 <= work.age < timeout
        ]
        marks = self._app.limits.take(asked) if asked else []
        return {mark.holder for mark in marks if mark.work is not None and mark.work.age > timeout}

    def _is_there(self, answer: Answer) -> bool:
        work = answer.work
        if work is None or work.state == RUNS:
            return work is not None
        if answer.emptied:
            return False
        if work.age < 0:  # the broker holds it back, and only of the embedded one can others delete that
            return not is_embedded(self._app.settings.broker.url)
        # A worker that was killed may have had it, and then it is on its queue again.
        return work.state == TAKEN and work.age < self._app.settings.broker.lease_timeout

    def _search(self, doubtful: Sequence[Met]) -> list[Met]:
        doubtful = sorted(doubtful, key=lambda each: each.sent_at)
        ended = self._ended(doubtful)
        missing = self._not_waiting([each for each in doubtful if each.answer.holder not in ended])
        for _ in range(LOOKS):
            if not any(each.answer.work and each.answer.work.age < ON_ITS_WAY for each in missing):
                break
            time.sleep(ON_ITS_WAY / LOOKS)
            missing = self._not_waiting(self._still_locked(missing))
        if missing:
            missing = self._not_waiting(self._still_locked(self._unknown_to_nodes(missing)))
        if not (self._app.publisher.shows_messages or all(each.answer.passed for each in missing)):
            self._tell_empty(missing)
        return [*(each for each in doubtful if each.answer.holder in ended), *missing]

    def _tell_empty(self, missing: Sequence[Met]) -> None:
        """Tell the store which queues are empty. Soon they will not be, since what is missing is sent again; then other
        tasks that were deleted with it could not be told from those that wait.
        """
        asked = {queue for each in missing if not each.answer.passed for queue in each.queues}
        if empty := [queue for queue in sorted(asked) if self._is_empty(queue)]:
            time.sleep(ON_ITS_WAY)  # so that this is true of those, too, that were sent right after it
            self._app.limits.seen_empty([queue for queue in empty if self._is_empty(queue)])

    def _is_empty(self, queue: str) -> bool:
        with self._turn(queue, ASK_TIMEOUT) as is_ours:
            return is_ours and not self._app.publisher.may_wait(queue, "", 0.0)

    def _ended(self, doubtful: Sequence[Met]) -> set[str]:
        """The ids of tasks that have a final result."""
        ended: set[str] = set()
        if is_rpc(self._app.settings.results.url):
            return ended  # results are sent to the callers, and can be read by no one else
        unfinished = 0
        try:
            results = self._app.results
            for each in doubtful if results.keeps else ():
                found = results.get(each.answer.holder)
                if found is not None and found.status in READY_STATES and not _is_older(found, each):
                    ended.add(each.answer.holder)
                    continue
                unfinished += 1
                if unfinished == UNFINISHED:
                    break
        except GreenworkerError as exc:  # the others who are asked may know
            logger.info("Whether unique tasks have ended cannot be read from their results: %s", exc)
        return ended

    def _not_waiting(self, doubtful: Sequence[Met]) -> list[Met]:
        """Those that are not on their queue."""
        publisher, asked_at, pacer = self._app.publisher, time.monotonic(), Pacer()
        has_any = cache(lambda queue: publisher.may_wait(queue, "", 0.0))

        def may_wait(met: Met, queue: str) -> bool:
            pacer.step()
            if publisher.peek is not None:
                sought = Sought(met.spec_of(queue), met.answer.holder, met.sent_at, asked_at)
                return publisher.peek(sought, partial(self._turn, queue))
            if publisher.shows_messages:
                return publisher.may_wait(queue, met.answer.holder, met.sent_at)
            return has_any(queue)

        return [
            each
            for each in doubtful
            if each.answer.passed or (each.queues and not any(may_wait(each, queue) for queue in each.queues))
        ]

    @contextmanager
    def _turn(self, queue: str, timeout: float) -> Iterator[bool]:
        """See broker/publisher.Turn. That of a killed process ends by itself."""
        store, claim = self._app.limits, Claim(f"look:{queue}", uuid.uuid4().hex, PEEK_TIMEOUT)
        deadline = time.monotonic() + timeout
        while store.take([claim])[0].holder != claim.holder:
            if time.monotonic() >= deadline:
                yield False
                return
            time.sleep(TURN_INTERVAL)
        try:
            yield True
        finally:
            store.give([(claim, NEVER)])

    def _still_locked(self, met: Sequence[Met]) -> list[Met]:
        """Those whose lock the same task still has, without news of it."""
        answers = self._app.limits.take([Claim(each.claim.name, "", 1.0, places=0) for each in met]) if met else []
        return [
            Met(each.claim, answer, each.bound_for)
            for each, answer in zip(met, answers, strict=True)
            if answer.holder == each.answer.holder and not self._is_there(answer)
        ]

    def _unknown_to_nodes(self, met: Sequence[Met]) -> list[Met]:
        """Those that no node has. Celery's nodes answer, too."""
        wanted = {each.answer.holder for each in met}
        known = self._nodes[0] if self._nodes and self._nodes[1] > time.monotonic() else None
        found: set[str] = set()
        count = 0
        with closing(self._answers(wanted, known)) as answers:
            for answer in answers:
                count += 1
                found |= wanted & answer.keys()
                if found == wanted:
                    break
            else:
                self._nodes = count, time.monotonic() + NODES_KNOWN
        self._tell_taken([each for each in met if each.answer.holder in found])
        return [each for each in met if each.answer.holder not in found]

    def _tell_taken(self, met: Sequence[Met]) -> None:
        """Save the next callers the question, if a worker of greenworker's has them: it will free their locks."""
        told = [
            replace(each.claim, holder=each.answer.holder, places=0, work=replace(each.answer.work, age=0.0))
            for each in met
            if each.answer.work is not None and each.answer.work.state == TAKEN
        ]
        if told:
            self._app.limits.take(told)

    def _answers(self, ids: set[str], limit: int | None) -> Generator[Mapping[str, object], None, None]:
        """What each node knows of these tasks, by their ids. Ends after ``limit`` nodes."""
        settings = self._app.settings
        options = replace(connection_options(settings), heartbeat=0.0)
        connection = open_any(settings.broker.url, options, time.monotonic() + settings.broker.connect_timeout)
        listening = driver_over(connection).listening(connection)
        try:
            others = listening.count_others(node_queue(""))
            limit = limit if others is None else others
            if limit == 0:
                return
            question = Broadcast("query_task", {"ids": sorted(ids)})
            for reply in ask(connection, question, timeout=ASK_TIMEOUT, limit=limit):
                yield from (answer for answer in reply.values() if isinstance(answer, Mapping))
        except listening.errors as exc:
            raise BrokerError(f"the nodes cannot be asked: {exc}") from exc
        finally:
            connection.release()


def _is_older(found: ResultMeta, met: Met) -> bool:
    """Whether it is the result of an earlier task that was given the same id."""
    if met.answer.work is None or found.date_done is None:
        return False
    return found.date_done.timestamp() < met.sent_at - CLOCKS_DIFFER


def _is_deleted(answer: Answer) -> bool:
    """Whether the store knows that the task will not run."""
    work = answer.work
    if answer.revoked and (work is None or work.state != RUNS):
        return True
    return answer.emptied and work is not None and work.state == WAITS


def tell_emptied(settings: Settings, queues: Sequence[str]) -> None:
    """All messages were deleted that waited in ``queues``: let equal calls of unique tasks among them be sent at once.

    Never raises.
    """
    _tell(settings, lambda store: store.emptied(queues))


def tell_revoked(settings: Settings, ids: Sequence[str]) -> None:
    """These tasks were revoked: the same for them. Never raises."""
    _tell(settings, lambda store: store.revoked(ids))


def _tell(settings: Settings, tell: Callable[[LimitStore], None]) -> None:
    store = limit_store(settings)
    if store is None:
        return
    try:
        tell(store)
    except StateFolderError:
        pass  # there is no file, so nobody has a lock
    except GreenworkerError as exc:
        logger.warning("Equal calls of the unique tasks among them may find their locks taken for a while: %s", exc)
    finally:
        store.close()
