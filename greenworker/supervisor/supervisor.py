"""Looks after the worker processes: starts them, replaces those that end, renews them, and ends them all.

The rules this file keeps:

* A worker is only told to end when another one consumes in its place, and its tasks are done. So none of them notices a
  reload.
* A new worker that does not start changes nothing: the old ones go on.
* Nothing here waits for a worker. Whatever its tasks do, the supervisor answers.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import select
import signal
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

from greenworker.base.units import format_duration, format_size
from greenworker.errors import EXIT_OK, EXIT_PUT_BACK, SettingsError
from greenworker.service.early_signals import END_SIGNALS, HARMLESS, EarlySignals, on_terminal
from greenworker.service.ipc import FAMILY, REPORT_INTERVAL, SHORTEST_RELOAD, WORKER_EXITED, Report
from greenworker.service.systemd import Service
from greenworker.settings import Settings
from greenworker.supervisor.child import Begin, Child

logger = logging.getLogger(__name__)

LOOK_INTERVAL = 0.5  # seconds
START_TIMEOUT = 120.0  # seconds that a successor may take until it consumes
STEADY_AFTER = 60.0  # seconds; a worker that ends sooner may be one of many that do so
LONGEST_DELAY = 30.0  # seconds before such a one is replaced
MARGIN = 30.0  # seconds that a worker has to notice by itself that it hangs, or does not end
LAST_WORDS = 5.0  # seconds between asking a hanging worker for its stacks, and its end
MEMORY_HEADROOM = 4 * 1024 * 1024  # bytes by which a fresh worker may grow even while it is idle
PASSED_ON = (signal.SIGTSTP, signal.SIGCONT, signal.SIGUSR1)


@dataclass
class Seat:
    """A place for a worker. ``successor`` is to take it over. ``failures``: how many in a row have not lived long.

    ``ends``: how many of its workers have ended, and ``last_end`` how the last of them did.
    """

    child: Child | None = None
    successor: Child | None = None
    failures: int = 0
    start_at: float = 0.0
    ends: int = 0
    last_end: str = ""


@dataclass
class Supervisor:
    """``begin`` starts a worker process. ``read_settings`` reads them anew, and raises SettingsError.

    ``later`` is what the environment of all workers has but the very first one's.
    """

    settings: Settings
    begin: Begin
    read_settings: Callable[[], Settings]
    on_ready: Callable[[], None]
    later: dict[str, str]
    service: Service
    on_measures: Callable[[Mapping[str, Any]], None] = lambda measures: None  # see Child
    told: Report = field(default_factory=Report)  # the last one; this and the next two are for any thread
    turned_at: float = 0.0
    ends: int = 0  # workers that have ended
    _renewal_wanted: bool = False
    _alone: bool = field(init=False)
    _family: str = field(default_factory=lambda: uuid4().hex)
    _seats: list[Seat] = field(init=False)
    _children: list[Child] = field(default_factory=list)  # all that have not ended yet
    _renewals: deque[int] = field(default_factory=deque)  # the seats whose workers are to be replaced
    _ready: bool = False  # all workers have consumed once
    _ending: bool = False
    _quiet: bool = False  # nobody is to take tasks
    _exit_code: int = EXIT_OK
    _done: int = 0  # tasks that were started by workers which have ended
    _started: int = 0  # by all
    _tell_at: float = 0.0  # monotonic, as are all points in time here
    _reload_at: float = -math.inf  # when somebody asked for the last one
    _outdated: tuple[Child, ...] = ()  # workers from before it
    _hangup_ends: bool = False  # a HUP tells that the terminal is gone
    _told_at: float = 0.0  # when the workers were told to end
    _postponed: bool = False  # the next recycle waits for a draining worker, and this was logged
    _ignored_max_memory: int | None = None  # the limit that was logged as too low

    def run(self) -> int:
        """Work until a signal ends it; returns the exit code."""
        self._hangup_ends = on_terminal()  # now, for later it may be gone
        with _signals() as heard:
            while self._children or not self._ending:
                self.turn(heard)
        return self._exit_code

    def turn(self, heard: int) -> None:
        """Do what there is to do, after a wait of at most LOOK_INTERVAL. The numbers of signals come from ``heard``."""
        self.turned_at = time.monotonic()
        self._look_after(self.turned_at)
        self._tell()
        if self._renewal_wanted:
            self._renewal_wanted = False
            self._reload()
        readers: list[Any] = [heard, *(child.socket for child in self._children)]
        if heard in select.select(readers, [], [], LOOK_INTERVAL)[0]:
            for number in os.read(heard, 64):
                self.act(signal.Signals(number))
        for child in tuple(self._children):
            was_ready = child.report.ready
            child.read()
            if self._quiet and child.report.ready and not was_ready:
                child.send(signal.SIGTSTP)
            if child.exit_code is not None:
                self._ended(child, child.exit_code)

    def __post_init__(self) -> None:
        # A single worker, with a supervisor only so that this process answers over HTTP, behaves as if there were none:
        # it keeps its name, starts anew in its own process, and its exit code is this one's. But if it dies, another
        # one takes its place. A reload does not change this.
        self._alone = self.settings.worker.processes is None
        self._seats = [Seat() for _ in range(self._count)]

    @property
    def _count(self) -> int:
        return 1 if self._alone else self.settings.worker.processes or 1

    def _tell(self) -> None:
        now = time.monotonic()
        if now >= self._tell_at:
            self._tell_at = now + REPORT_INTERVAL
            self.told = self.report()
            self.service.tell(self.told)

    @property
    def _reloads(self) -> bool:
        """Whether a reload goes on that somebody has asked for. Workers that are used up are no reload."""
        since = time.monotonic() - self._reload_at
        return since < SHORTEST_RELOAD or any(seat.child in self._outdated for seat in self._seats)

    def report(self) -> Report:
        """All workers taken together."""
        reports = [child.report for child in self._children]
        self._started = max(self._started, self._done + sum(each.started for each in reports))
        ready = self._ready and any(each.ready for each in reports)
        return Report(
            ready=ready,
            ending=self._ending,
            reloading=self._reloads or (self._alone and self._ready and (not ready or reports[0].reloading)),
            running=sum(each.running for each in reports),
            started=self._started,
            late=max((each.late for each in reports), default=0.0),
        )

    @property
    def workers(self) -> tuple[Child, ...]:
        """All that have not ended yet. Any thread may ask, as with the next two."""
        return tuple(self._children)

    def history(self, child: Child) -> tuple[int, str]:
        """How many workers have ended in its place, and how the last one did."""
        seat = next((seat for seat in tuple(self._seats) if child in (seat.child, seat.successor)), Seat())
        return seat.ends, seat.last_end

    def renew(self) -> None:
        """Have all workers replaced soon, as after a HUP."""
        self._renewal_wanted = True

    # --- signals --------------------------------------------------------------------------------------------------

    def act(self, signum: signal.Signals) -> None:
        """Do what a signal asks for."""
        if signum in PASSED_ON:
            self._tell_all(signum)
            self._quiet = signum is signal.SIGTSTP or (self._quiet and signum is not signal.SIGCONT)
        elif signum is signal.SIGHUP and not self._hangup_ends:
            self._reload()
        elif signum in (*END_SIGNALS, signal.SIGHUP):
            if not self._alone:  # else that one says so itself
                logger.info("Received %s: the workers end", signum.name)
            self._end(signal.SIGTERM if signum is signal.SIGHUP else signum)

    def _tell_all(self, signum: signal.Signals) -> None:
        for child in self._children:
            if signum is not signal.SIGCONT or not child.told:  # a retired one is to take no more tasks
                child.send(signum)

    def _end(self, signum: signal.Signals) -> None:
        self._ending = True
        self._told_at = self._told_at or time.monotonic()
        self._tell_all(signum)

    def _reload(self) -> None:
        self._reload_at = time.monotonic()
        try:
            settings = self.read_settings()
        except SettingsError as exc:
            logger.error("No reload, for the present settings cannot be used:\n%s", exc)
            return
        if self._alone and settings.worker.processes is not None:
            logger.warning("[worker] processes, which is new, has no effect before the next start")
        self.settings = settings
        if self._alone:
            self._tell_all(signal.SIGHUP)
            return
        logger.warning("Reload: the workers are replaced, one after the other")
        self._seats += [Seat() for _ in range(self._count - len(self._seats))]
        self._renewals = deque(number for number, seat in enumerate(self._seats) if seat.child is not None)
        self._outdated = tuple(self._children)

    # --- workers that end -----------------------------------------------------------------------------------------

    def _ended(self, child: Child, code: int) -> None:
        child.close()
        self._children.remove(child)
        for other in self._children:
            with contextlib.suppress(OSError):  # it has exited too, or hangs; each new worker looks by itself
                other.ask(WORKER_EXITED)
        self.ends += 1
        self._done += child.report.started
        seat = self._seats[child.number] if child.number < len(self._seats) else Seat()
        seat.ends, seat.last_end = seat.ends + 1, f"{_how(code)}, {datetime.now(UTC):%Y-%m-%d %H:%M:%S} UTC"
        if child is seat.successor and not self._ending:
            seat.successor = None
            seat.failures += 1
            seat.start_at = time.monotonic() + min(LONGEST_DELAY, 2.0**seat.failures)  # of the next, if one is due
            self._renewals.clear()
            self._outdated = ()
            logger.error("The new %s ended before it consumed (%s): the old ones go on", child, _how(code))
        elif self._ending or child.told:
            if code == EXIT_PUT_BACK or (self._alone and code > 0):
                self._exit_code = code
        elif child.report.remote_shutdown and code in (EXIT_OK, EXIT_PUT_BACK):
            if not self._alone:
                logger.warning("The %s was shut down by remote control: the others end, too", child)
            self._exit_code = code
            self._end(signal.SIGTERM)
        elif not self._ready and not child.report.ready and code > 0:
            if not self._alone:
                logger.error("The %s cannot start (%s): all end", child, _how(code))
            self._exit_code = code
            self._end(signal.SIGTERM)
        else:
            self._replace(seat, child, code)

    def _replace(self, seat: Seat, child: Child, code: int) -> None:
        now = time.monotonic()
        seat.child, seat.successor = seat.successor, None
        seat.failures = 0 if now - child.started_at > STEADY_AFTER else seat.failures + 1
        delay = 0.0 if seat.failures < 2 else min(LONGEST_DELAY, 2.0 ** (seat.failures - 2))
        seat.start_at = now + delay
        when = f"in {format_duration(delay)}, for it is number {seat.failures} in a row" if delay else "now"
        logger.error("The %s has ended (%s). Another one starts %s", child, _how(code), when)

    # --- all others -----------------------------------------------------------------------------------------------

    def _look_after(self, now: float) -> None:
        for child in self._children:
            self._look_for_hang(child, now)
        if self._ending:
            return
        for child in self._children:
            if child.done:
                child.end()
        for number, seat in enumerate(self._seats):
            if seat.child is None and now >= seat.start_at:
                seat.child = self._start(number, seat)
            elif seat.successor is not None:
                self._hand_over(seat, seat.successor, now)
            elif (
                seat.child is not None
                and number not in self._renewals
                and now >= seat.start_at
                and (why := self._over(seat.child, now))
            ):
                logger.info("The %s %s: another one takes its place", seat.child, why)
                self._renewals.append(number)
        if not self._ready and all(seat.child is not None and seat.child.report.ready for seat in self._seats):
            self._ready = True
            self._tell_at = now  # somebody may wait for it
            self.on_ready()
        if self._renewals and self._ready and not any(seat.successor for seat in self._seats) and self._may_recycle():
            self._renew(self._renewals.popleft())

    def _may_recycle(self) -> bool:
        """Whether the next worker may be replaced now. Draining workers use memory, so their number is limited."""
        draining = [child for child in self._children if child.draining]
        if len(draining) < self._count or self._renewals[0] >= self._count:  # removing a worker starts no process
            self._postponed = False
            return True
        if not self._postponed:
            self._postponed = True
            logger.log(
                logging.WARNING if self._reloads else logging.INFO,
                "Replacing the next worker process is postponed until an older one has finished its tasks: %s",
                ", ".join(f"{child} ({child.report.running} running)" for child in draining),
            )
        return False

    def _start(self, number: int, seat: Seat) -> Child | None:
        try:
            later = self.later if self._children or self._ready else {}
            count = 0 if self._alone else self._count
            child = Child(number, count, self.begin, {FAMILY: self._family, **later}, self.on_measures)
        except OSError as exc:
            seat.failures += 1
            seat.start_at = time.monotonic() + LONGEST_DELAY
            logger.error("No worker process can be started: %s. Next try in %s", exc, format_duration(LONGEST_DELAY))
            return None
        self._children.append(child)
        return child

    def _renew(self, number: int) -> None:
        seat = self._seats[number]
        if number < self._count:
            seat.successor = self._start(number, seat)
            return
        for surplus in self._seats[self._count :]:  # since the reload there are fewer
            if surplus.child is not None:
                surplus.child.retire()
        del self._seats[self._count :]
        self._renewals.clear()  # these came last

    def _hand_over(self, seat: Seat, successor: Child, now: float) -> None:
        if successor.report.ready:
            if seat.child is not None:
                logger.info("The %s has taken the place of the %s, which ends after its tasks", successor, seat.child)
                seat.child.retire()
            seat.child, seat.successor, seat.failures = successor, None, 0
        elif now - successor.started_at > START_TIMEOUT:
            logger.error("The new %s does not consume after %s", successor, format_duration(START_TIMEOUT))
            successor.send(signal.SIGKILL)

    def _over(self, child: Child, now: float) -> str:
        """Why it is to be replaced; empty if it is not."""
        worker, age = self.settings.worker, now - child.started_at
        if self._alone:
            return ""
        if worker.max_tasks is not None and child.report.started >= worker.max_tasks:
            return f"has run {child.report.started:,} tasks"
        if worker.max_age is not None and age >= worker.max_age:
            return f"is {format_duration(round(age))} old"
        if worker.max_memory is not None and child.report.ready and self._has_outgrown(child, worker.max_memory):
            return f"uses more than {format_size(worker.max_memory)}"
        return ""

    def _has_outgrown(self, child: Child, max_memory: int) -> bool:
        """Whether it uses more than ``max_memory``, and a fresh process would not."""
        fresh = child.report.fresh_memory
        if fresh + MEMORY_HEADROOM <= max_memory:
            return child.memory() > max_memory
        if self._ignored_max_memory != max_memory:
            self._ignored_max_memory = max_memory
            logger.warning(
                "[worker] max_memory is %s, but a fresh worker process uses %.0f MiB already, so it is ignored. "
                "Set it well above that",
                *(format_size(max_memory), fresh / 2**20),
            )
        return False

    def _look_for_hang(self, child: Child, now: float) -> None:
        """End a worker that hangs so badly that it cannot even notice it."""
        silent = child.silent_for(now)
        limit = self.settings.guardian.hang_after + MARGIN
        if self._ending:
            limit = min(limit, max(MARGIN, self.settings.worker.shutdown_timeout + MARGIN - (now - self._told_at)))
        if silent > limit + LAST_WORDS:
            blocked = child.blocked or {}
            because = f" because of task {blocked['name']}[{blocked['id']}]" if blocked.get("id") else ""
            logger.error("The %s hangs%s, and is killed. Its late-acked tasks run again", child, because)
            child.send(signal.SIGKILL)
        elif silent <= limit:
            child.suspected = False
        elif not child.suspected:
            child.suspected = True
            logger.error(
                "The %s has neither reported nor computed for %s. It is asked for its stacks, and killed if it goes on "
                "like this",
                *(child, format_duration(round(silent))),
            )
            child.send(signal.SIGUSR1)


def _how(code: int) -> str:
    if code >= 0:
        return f"exit code {code}"
    with contextlib.suppress(ValueError):
        return f"by {signal.Signals(-code).name}"
    return f"by signal {-code}"


@contextlib.contextmanager
def _signals() -> Iterator[int]:
    """Yields a descriptor from which the numbers of signals can be read while the block runs."""
    reader, writer = os.pipe()
    for end in reader, writer:
        os.set_blocking(end, False)
    before = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    came: set[int] = set()
    for signum in (*END_SIGNALS, *PASSED_ON, signal.SIGHUP, signal.SIGCHLD, *HARMLESS):
        old = signal.getsignal(signum)
        if old is signal.SIG_IGN:
            continue  # as ``nohup`` has it
        came |= old.came & {signum} if isinstance(old, EarlySignals) else set()
        signal.signal(signum, _ignore)
    os.write(writer, bytes(came))
    try:
        yield reader
    finally:
        signal.set_wakeup_fd(before)


def _ignore(signum: int, frame: object) -> None:
    """The interpreter has written the number to the descriptor already."""
