"""Reloads, crashes, recycles and stops in seeded random order, and some chosen sequences, all without processes.

The invariants:

* A generation takes no task unless all its processes were ready, and none takes over from a newer one.
* The queue of a worker with one slot never has two tasks running.
* No process is stopped while it has a task, unless the operator asks for that (see ``Process.stop``).
* Without a crash, no position is ever without a consumer. Two positions never have the same node name.
* The number of processes is bounded.
* In the end, one generation runs, with exactly its processes: the last one, unless that was broken or has crashed.
* After a stop, no process starts, and none is left.
"""

import logging
import signal
from collections import Counter

import pytest

from greenworker.settings import load_settings
from greenworker.supervisor.plan import START_TIMEOUT
from greenworker.supervisor.table import Backoff, Role, State
from tests.support.simulated_service import Process, Release, Service

LEDGER = "[worker ledger]\nconcurrency = 1\n"
FILES = {
    "named": f"[worker web]\n{LEDGER}[worker export]\n",
    "wide": f"[worker web]\nprocesses = 3\n{LEDGER}",
    "renamed": "[worker web]\nprocesses = 2\n[worker books]\nqueues = ledger\nconcurrency = 1\n",
    "pools": f"[worker web]\npool = threads\nprocesses = 2\n{LEDGER}",
    "one": "[worker web]\n",
}
RELEASES = [
    *[Release()] * 4,
    Release(declines=Role.IMPORT_TEMPLATE),
    Release(declines=Role.WORKER_TEMPLATE),
    Release(fails="web"),
    Release(fails="ledger"),
    Release(hangs="ledger"),
    Release(hangs="web", ignores_term=True),
]
MAX_PROCESSES = 24  # three generations of five positions at most, a recycle for each worker, and their templates
SEEDS = 250


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    path = tmp_path_factory.mktemp("settings") / "service.ini"
    loaded = {}
    for name, text in FILES.items():
        path.write_text(text)
        loaded[name] = load_settings(config_files=[path], environ={"HOME": str(path.parent)})
    return loaded


@pytest.fixture(autouse=True)
def no_processes(monkeypatch):
    monkeypatch.setattr("greenworker.supervisor.reconciler.Child", Process)


class Sequence:
    """One seeded run. Every other seed has no crashes or shutdowns, so that more can be expected of it."""

    def __init__(self, files, seed):
        self.files = list(files.values())
        self.service = Service(self.files[seed % len(self.files)], seed)
        self.table = self.service.table
        self.has_faults = bool(seed % 2)
        self.last = self.table.current
        self.served = set()  # the positions that have a consumer

    def act(self):
        service, choose = self.service, self.service.random.choice
        event = choose(["reload"] * 3 + ["recycle"] * 2 + ["crash", "crash", "memory", "shutdown"] * self.has_faults)
        active = [each for each in service.workers if each.state is State.ACTIVE]
        if event == "reload":
            self.last = service.reload(choose(self.files), choose(RELEASES))
        elif event == "recycle" and active:
            service.reconciler.reconcile(service.now)  # as the supervisor does before it checks the limits
            choose(active).needs_recycle = True
        elif event == "crash" and service.living:
            choose(service.living).die(-9)
        elif event == "shutdown" and active:
            service.shut_down(choose(active), is_broadcast=service.random.random() < 0.1)
        service.is_out_of_memory = event == "memory"

    def is_broken(self, generation):
        release = self.service.releases[generation]
        return bool({release.fails, release.hangs} & set(generation.workers))

    def tick(self, seconds, **how):
        table, before = self.table, self.table.current
        self.service.tick(seconds, **how)
        workers = self.service.workers
        assert table.current.number >= before.number and not self.is_broken(table.current)
        listening = [each for each in workers if each.is_listening]
        assert all(each.generation.number <= table.current.number for each in listening)
        assert sum(each.has_task for each in workers if each.has_one_slot) <= 1, "two tasks of the ledger overlap"
        assert len({each.name for each in listening}) == len({(each.name, each.position) for each in listening})
        assert len(table.entries) <= MAX_PROCESSES
        served = {each.position for each in listening} & set(table.current.positions())
        if not self.has_faults and table.stop_signal is None:
            assert served >= self.served & set(table.current.positions()), "a position has lost its consumer"
        self.served = {each.position for each in listening if each.state is State.ACTIVE} & served

    def run(self):
        random = self.service.random
        for _ in range(random.randrange(1, 12)):
            if self.table.stop_signal is None:
                self.act()
            load = random.choice([0.0, 0.8, 1.0])
            for _ in range(random.choice([0, 1, 2, 4, 8, 16])):
                self.tick(0.5, share=0.7, load=load)
        self.service.is_out_of_memory = False
        if random.random() < 0.75:
            self.settle()
        self.stop()

    def settle(self):
        for _ in range(32):
            self.tick(15.0)
        table, current = self.table, self.table.current
        if table.stop_signal is not None:
            return
        assert table.wanted is current
        assert current is self.last or self.has_faults or self.is_broken(self.last)
        assert all(each.generation is current and each.state is State.ACTIVE for each in table.entries)
        assert sorted(each.position for each in self.service.workers) == sorted(current.positions())
        assert all(each.consumes and not each.needs_recycle for each in self.service.workers)
        assert all(each.name.endswith("-1") for each in self.service.workers if each.worker_name != "web")
        templates = Counter(each.role for each in table.entries if each.role is not Role.WORKER)
        assert all(count == 1 for count in templates.values())

    def stop(self):
        count = len(self.service.launched)
        self.service.reconciler.stop(signal.SIGTERM, self.service.now)
        for _ in range(6):
            self.tick(20.0)
        assert not self.table.entries and len(self.service.launched) == count


@pytest.mark.parametrize("first", [pytest.param(n * SEEDS, marks=[pytest.mark.full] * (n >= 4)) for n in range(40)])
def test_any_sequence_keeps_the_invariants(files, first, caplog):
    caplog.set_level(logging.CRITICAL, "greenworker.supervisor")
    for seed in range(first, first + SEEDS):
        try:
            Sequence(files, seed).run()
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise


def running(settings, **how):
    service = Service(settings)
    service.run(**how)
    return service


def generations(service):
    return sorted(each.generation.number for each in service.workers)


@pytest.mark.parametrize("ticks", range(8))
def test_a_second_reload_wins_at_any_moment_of_the_first(files, ticks, caplog):
    service = running(files["wide"])
    service.reload()
    service.run(ticks)
    service.reload()
    service.run()
    assert generations(service) == [3] * 4
    assert "ERROR" not in caplog.text


def test_a_failed_reload_does_not_count_against_the_old_generation(files, caplog):
    service = running(files["one"])
    service.reload(release=Release(fails="web"))
    service.run(5)
    service.workers[0].die(-9)
    service.run(5)
    assert "(by SIGKILL). Restarting now" in caplog.text


def test_a_crash_before_a_reload_does_not_count_against_the_new_generation(files, caplog):
    service = running(files["one"])
    service.workers[0].die(-9)
    service.reload()
    service.run(15)
    service.workers[0].die(-9)
    service.run(5)
    assert caplog.text.count("Restarting now") == 2


def test_the_old_generation_is_repaired_while_the_new_one_hangs(files, caplog):
    service = running(files["named"])
    service.reload(release=Release(hangs="export"))
    service.run(10)
    service.workers[1].die(-9)
    service.run(10)
    assert sorted(each.name for each in service.workers if each.consumes) == ["export-1", "ledger-1", "web-1"]
    service.run(int(START_TIMEOUT))
    assert generations(service) == [1] * 3
    assert "generation 2 has failed to start; keeping the old workers, of generation 1" in caplog.text


@pytest.mark.parametrize(("failures", "delay"), [(1, 1), (2_879, 30)])
def test_repeated_crashes_delay_the_restart(files, caplog, failures, delay):
    service = running(files["one"])
    service.table.current.restarts["web", 0] = Backoff(failures)
    service.workers[0].die(-9)
    service.run(1 + delay)
    assert f"Restarting in {delay}s ({failures + 1} consecutive crashes)" in caplog.text
    assert not service.workers
    service.tick()
    assert service.workers


def test_a_failed_recycle_keeps_the_process_and_backs_off(files):
    service = running(files["one"])
    (old,) = service.workers
    service.releases[old.generation] = Release(fails="web")
    old.needs_recycle = True
    service.run(30)
    assert len(service.launched) == 1 + 4  # after 2, 4 and 8 seconds
    assert old.consumes


def test_draining_processes_postpone_a_reload(files, caplog):
    service = running(files["one"], load=1.0)
    for _ in range(2):
        service.reload()
        service.run(load=1.0)
    assert generations(service) == [1, 2]
    assert caplog.text.count("is postponed") == 1
    service.run()
    assert generations(service) == [3]


def test_the_long_task_of_one_named_worker_does_not_postpone_a_reload(files):
    service = running(files["named"], load=1.0)
    export = service.workers[-1]
    export.advance = lambda has_work: Process.advance(export, has_work=True)
    for _ in range(2):
        service.reload()
        service.run()
    assert generations(service) == [1, 3, 3, 3]


@pytest.mark.parametrize("ticks", range(7))
def test_a_broadcast_shutdown_that_one_process_hears_stops_all(files, ticks):
    service = running(files["named"], load=1.0)
    service.reload(files["renamed"])
    service.run(ticks, load=1.0)
    service.shut_down(service.workers[0], is_broadcast=True)
    service.run()
    assert not service.table.entries


def test_a_worker_that_is_shut_down_during_a_reload_stays_down(files):
    service = running(files["named"])
    service.reload()
    service.tick()
    service.shut_down(service.workers[0], is_broadcast=False)
    service.run()
    assert [(each.worker_name, each.generation.number) for each in service.workers] == [("ledger", 2), ("export", 2)]
