"""Finds the task that kills its process again and again, and sends its message to the dead-letter queue.

When a process dies, all messages of its running tasks are delivered again, and nobody knows which task was the cause.
So:

* A task whose message has returned to its queue counts one death for each process that died while it ran. Its start
  is recorded (broker/task_stores.py) until it ends. Once it ends in whatever way, or is put back at a shutdown, it is
  no longer counted. For messages that are delivered for the first time there is nothing to do.
* A task that was running at two deaths is a suspect. Suspects do not run at the same time as other suspects, while all
  other tasks go on as usual. They run one at a time; if there are many, a group of them runs together first, and if the
  process dies again, the tasks of that group run one by one.
* A task is accused if it was the only suspect running when its process died, and ``[task] max_crashes`` is reached.
  Another task that ran beside it, and was no suspect yet, may have been the cause all the same. So these run first,
  without the accused, and without other suspects. If the process survives that, the accused is given up. If not, it is
  a suspect again.

The next suspects do not wait for ever for one that takes long: after WATCH_TIME, which is doubled at each further
death, they begin beside it. So a task that runs for hours does not hold them up, and one that kills its process only
after some minutes is still found in the end.
"""

from __future__ import annotations

import functools
import logging
import math
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from greenworker.base.clock import Timer, TimerEntry
from greenworker.broker.task_stores import Start, StartLog, is_alive, this_process
from greenworker.execution.middleware import Companion
from greenworker.execution.outcome import Outcome, Rejected
from greenworker.execution.request import Request

logger = logging.getLogger(__name__)

SUSPECT_AFTER = 2  # deaths
FEW = 10  # up to so many suspects are run one by one from the start
WATCH_TIME = 10.0  # seconds for which a suspect of two deaths runs without other suspects
VERDICT_INTERVAL = 1.0  # seconds between two looks whether those that ran beside an accused task have ended
VERDICT_LOOKS = 10  # then it is given up, even if some of them still run


@dataclass(slots=True, eq=False)
class Case:
    """A redelivered request, and how many processes have died while it ran.

    ``alone``: whether it was the only suspect running at the last death, or is the only one now. ``died_in``: the last
    process that died while it ran; None if it was delivered there for the first time, and so has no record.
    ``is_over``: its record is to be deleted when it leaves. That is not so for one that is put back, or moved to
    another queue, before it begins.
    """

    request: Request
    deaths: int
    alone: bool
    died_in: str | None
    is_over: bool = False

    def may_have_killed(self, accused: Case) -> bool:
        """Whether it was running when the process of ``accused`` died."""
        return self is not accused and self.died_in in (None, accused.died_in)


class Crashes(Companion):
    """Watches the requests whose message has returned."""

    for_returned_only = True

    def __init__(
        self,
        log: StartLog,
        timer: Timer,
        max_crashes: int,
        resume: Callable[[Request], None],
        on_deaths: Callable[[], None] = lambda: None,
    ) -> None:
        """``resume`` gives a request a slot again, when it is its turn. ``on_deaths``: ``deaths`` has changed.

        ``deaths``: the most that any of the requests here has seen; 0 if none of them has returned.
        """
        self.deaths = 0
        self._on_deaths = on_deaths
        self._log = log
        self._timer = timer
        self._max_crashes = max_crashes
        self._resume = resume
        self._lock = threading.Lock()  # for all below
        self._cases: dict[Request, Case] = {}
        self._suspects: list[Case] = []  # those that wait for their turn; they have no slot meanwhile
        self._watched: list[Case] = []  # suspects whose turn it is
        self._unwatched: list[Case] = []  # suspects that still run after their turn
        self._accused: list[Case] = []
        self._watch: TimerEntry | None = None
        self._has_failed = False

    def may_start(self, request: Request) -> bool:
        """Whether it is its turn. If the task is given up, ``request.stopping`` has the outcome."""
        case = self._cases.get(request)
        if request.stopping is not None:
            return True
        if case is None:
            case = self._examine(request)
            if case.deaths >= self._max_crashes and case.alone:
                self._accuse(case)
                return False
            case.alone = False
            if case.deaths >= SUSPECT_AFTER:
                self._suspect(case)
                return False
        return True

    def began(self, request: Request) -> None:
        case = self._cases.get(request)
        if case is None:
            return
        case.is_over = True
        with self._lock:
            no_longer_alone = [other for other in self._unwatched if other.alone]
        for each in (*no_longer_alone, case):
            each.alone = each.alone and each is case
            self._write(each, Start(each.deaths, each.alone, this_process()))

    def settling(self, request: Request, outcome: Outcome) -> None:
        case = self._cases.get(request)
        if case is not None:
            case.is_over = True
            self.left(request)

    def left(self, request: Request) -> None:
        with self._lock:
            case = self._cases.pop(request, None)
            if case is None:
                return
            for cases in (self._suspects, self._watched, self._unwatched, self._accused):
                if case in cases:
                    cases.remove(case)
            is_last = not self._cases
        if is_last:
            self._has_deaths(0)
        if case.is_over:
            self._try(lambda: self._log.strike(_key(request)))
        self._next()

    def blame(self, task_id: str, running: Iterable[Request], log: StartLog) -> None:
        """This process ends because of the task with that id: its death must not count for the others in ``running``.

        Nothing else runs any more, and whoever has a lock keeps it. So this takes none, and writes to a ``log`` that
        nobody else uses.
        """
        for request in sorted(running, key=lambda each: each.id != task_id):  # the guilty one first
            case = self._cases.get(request)
            deaths = 0 if case is None else case.deaths
            is_guilty = request.id == task_id
            log.write(_key(request), Start(deaths if is_guilty else deaths - 1, is_guilty, this_process()))

    def close(self) -> None:
        """Close the log."""
        self._log.close()

    def _examine(self, request: Request) -> Case:
        start = self._try(lambda: self._log.find(_key(request)))
        if start is None:
            case = Case(request, 1, False, None)
        elif is_alive(start.process):  # the process has only lost its connection, or stood still for a while
            case = Case(request, start.deaths, False, start.process)
        else:
            case = Case(request, start.deaths + 1, start.alone, start.process)
        with self._lock:
            self._cases[request] = case
        if case.deaths > self.deaths:
            self._has_deaths(case.deaths)
        return case

    def _has_deaths(self, deaths: int) -> None:
        self.deaths = deaths
        self._on_deaths()

    def _accuse(self, case: Case) -> None:
        """Give a task up when those that ran beside it at the last death have run without it."""
        # If this process dies meanwhile, the task is found with the same number of deaths, and as a mere suspect.
        self._write(case, Start(case.deaths - 1, False, case.died_in or this_process()))
        with self._lock:
            self._accused.append(case)
        self._judge_later(case, VERDICT_LOOKS)

    def _judge_later(self, case: Case, looks: int) -> None:
        self._timer.call_later(VERDICT_INTERVAL, functools.partial(self._judge, case, looks - 1))

    def _judge(self, case: Case, looks: int) -> None:
        with self._lock:
            if case not in self._accused:
                return  # it went back to its queue
            in_doubt = any(other.may_have_killed(case) for other in self._cases.values())
        if in_doubt and looks:
            self._judge_later(case, looks)
            return
        reason = f"its process died {case.deaths} times while it ran"
        case.request.stopping = Rejected(reason, requeue=False, crashes=case.deaths)
        self._resume(case.request)

    # --- suspects -----------------------------------------------------------------------------------------------

    def _suspect(self, case: Case) -> None:
        with self._lock:
            is_first = not (self._suspects or self._watched)
            self._suspects.append(case)
        logger.log(
            logging.WARNING if is_first else logging.DEBUG,  # there may be a thousand
            "Task %s was running when its process died, %d times. Until the cause is known, such tasks run apart from "
            "each other",
            *(case.request, case.deaths),
        )
        self._next()

    def _next(self) -> None:
        """Let the next suspects run if none has its turn now; those with the most deaths come first."""
        with self._lock:
            # While one is accused, another suspect could kill the process, and clear a guilty one in that way.
            ready = [case for case in self._suspects if all(map(case.may_have_killed, self._accused))]
            if self._watched or not ready:
                return
            ready.sort(key=lambda case: -case.deaths)  # those with equally many stay in the order they came
            many = ready[0].deaths == SUSPECT_AFTER and len(ready) > FEW
            self._watched = ready[: math.isqrt(len(ready)) if many else 1]
            size = len(self._watched)
            self._suspects = [case for case in self._suspects if case not in self._watched]
            for case in self._watched:
                case.alone = size == 1 and not self._unwatched
            turn = list(self._watched)
            if self._watch is not None:
                self._watch.cancel()
            watch_time = WATCH_TIME * 2 ** min(turn[0].deaths - SUSPECT_AFTER, 20)
            self._watch = self._timer.call_later(watch_time, functools.partial(self._look_away, turn))
        for case in turn:
            self._resume(case.request)

    def _look_away(self, turn: list[Case]) -> None:
        with self._lock:
            late = [case for case in turn if case in self._watched]
            self._watched = [case for case in self._watched if case not in late]
            self._unwatched += late
        self._next()

    # --- the log ------------------------------------------------------------------------------------------------

    def _write(self, case: Case, start: Start) -> None:
        self._try(functools.partial(self._log.write, _key(case.request), start))

    def _try(self, call: Callable[[], Start | None]) -> Start | None:
        """Use the log. If it cannot be used, tasks run all the same, and None is returned."""
        try:
            found = call()
        except Exception as exc:  # it may be away, damaged, or written by another version
            if not self._has_failed:
                logger.error("Tasks that kill their process are not counted for now: %s", exc)
            self._has_failed = True
            return None
        self._has_failed = False
        return found


def _key(request: Request) -> str:
    return f"{request.message.id}:{request.message.retries}"
