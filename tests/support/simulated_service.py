"""The supervisor's reconciler with a model of its processes, and a clock that the test advances."""

from __future__ import annotations

import itertools
import random
import signal
from dataclasses import dataclass, replace

from greenworker.service.ipc import ACTIVATE, Report
from greenworker.supervisor.child import Child, TemplateError
from greenworker.supervisor.plan import predecessors
from greenworker.supervisor.reconciler import Reconciler
from greenworker.supervisor.table import Generation, Role


@dataclass(frozen=True)
class Release:
    """How a generation's code behaves. ``fails`` and ``hangs`` name a worker, and ``declines`` a role."""

    fails: str | None = None
    hangs: str | None = None
    declines: Role | None = None
    ignores_term: bool = False  # while it starts


class Process(Child):
    """Stands in for ``Child``. What it is sent takes effect at its next ``advance``."""

    def begin(self, service: Service) -> None:
        self.service = service
        self.release = service.releases[self.generation]
        self.awaited = [each.pid for each in predecessors(self, service.table)]
        self.is_standby = self.generation is not service.table.current
        self.name = self.inherited_name or service.free_name(self.worker_name)
        self.inbox = []
        self.forks = []
        self.steps = 0  # of its start: imported, named, connected
        self.code = None
        self.has_task = self.is_quiet = self.is_ending = False

    def notify(self, event, /, **arguments):
        if event == ACTIVATE:
            self.inbox.append(arguments["predecessors"])

    def send_signal(self, signum):
        if signum is signal.SIGKILL:
            self.die(-signum)
        self.inbox.append(signum)

    def stop(self, signum):
        assert not self.has_task or self.service.may_interrupt(self), "it was stopped before its task had finished"
        self.inbox.append(signum)

    def die(self, code):
        self.code = code if self.code is None else self.code
        self.has_task = False

    @property
    def is_listening(self):
        """Whether it consumes, or will once its predecessors have exited."""
        return self.steps == 3 and not (self.is_standby or self.is_quiet or self.is_ending) and self.code is None

    @property
    def has_one_slot(self):
        return self.generation.settings_of(self.worker_name).worker.concurrency == 1

    @property
    def consumes(self):
        is_waiting = self.has_one_slot and any(each.pid in self.awaited for each in self.service.living)
        return self.is_listening and not is_waiting

    def advance(self, has_work):
        for message in self.inbox:
            if isinstance(message, list):
                self.awaited, self.is_standby = message, False
            elif message is signal.SIGTSTP:
                self.is_quiet = True
            elif not (self.release.ignores_term and self.release.hangs and not self.has_started):
                self.is_ending = True
        self.inbox = []
        self.has_task = has_work and (self.has_task or self.consumes)
        if self.is_ending:
            if not self.has_task and all(each.code is not None for each in self.forks):
                self.die(0)
        elif self.steps < 3 and not self.can_fork:
            self._start()
        if self.steps >= 2:
            ready = self.steps == 3 and not self.is_ending
            fields = {"ready": ready, "running": int(self.has_task), "name": self.name, "standby": self.is_standby}
            self.report = replace(self.report, **fields)
            self.reported_at = self.service.now

    def _start(self):
        is_own = self.role is not Role.IMPORT_TEMPLATE
        if is_own and self.release.fails == self.worker_name:
            self.die(70)
        elif not (is_own and self.release.hangs == self.worker_name):
            self.has_declined = self.role is self.release.declines
            self.can_fork = self.role is not Role.WORKER and not self.has_declined
            self.steps += 1


class Service:
    """The caller replaces ``Child`` with ``Process`` in the reconciler's module."""

    def __init__(self, settings, seed=0, release=None):
        self.random = random.Random(seed)
        self.now = 0.0
        self.releases = {}
        self.launched = []
        self.is_out_of_memory = False
        self.reconciler = Reconciler(self._generation(settings, release), self._launch, is_alone=False)
        self.table = self.reconciler.table

    def _generation(self, settings, release):
        generation = Generation(len(self.releases) + 1, settings, can_preload=True)
        self.releases[generation] = release or Release()
        return generation

    def _launch(self, process, template):
        if self.is_out_of_memory:
            raise OSError("Cannot allocate memory")
        if template is not None:
            assert template.generation is process.generation and template.can_fork and not template.stopping
            if template.code is not None:
                raise TemplateError
            template.forks.append(process)
        process.begin(self)
        self.launched.append(process)
        process.pid = len(self.launched)

    @property
    def living(self):
        return [each for each in self.table.entries if each.code is None]

    @property
    def workers(self):
        return [each for each in self.living if each.role is Role.WORKER]

    def free_name(self, worker):
        taken = {each.name for each in self.living if not each.can_fork}
        return next(name for number in itertools.count(1) if (name := f"{worker}-{number}") not in taken)

    def may_interrupt(self, process):
        """Return whether the operator has shut down this process's worker."""
        own = [each for each in self.launched if each.worker_name == process.worker_name]
        return self.table.stop_signal is not None or any(each.report.remote_shutdown for each in own)

    def reload(self, settings=None, release=None):
        generation = self._generation(settings or self.table.current.settings, release)
        self.reconciler.reload(generation)
        return generation

    def shut_down(self, process, *, is_broadcast):
        process.is_ending = True
        process.report = Report(remote_shutdown=True, broadcast_shutdown=is_broadcast, name=process.name)

    def tick(self, seconds=1.0, *, share=1.0, load=0.0):
        """Run one iteration, in which ``share`` of the processes advance, and each has a task with chance ``load``."""
        self.reconciler.reconcile(self.now)
        self.now += seconds
        for process in self.living:
            if self.random.random() < share:
                process.advance(has_work=self.random.random() < load)
        for process in self.table.entries:
            self.reconciler.observe(process, self.now)
            if process.code is not None:
                self.reconciler.on_exit(process, process.code, self.now)

    def run(self, ticks=30, **how):
        for _ in range(ticks):
            self.tick(**how)
