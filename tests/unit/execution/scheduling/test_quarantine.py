"""Poison-message detection finds the task that kills the process within a few crashes, and dead-letters no other."""

from __future__ import annotations

import operator
from collections import deque
from dataclasses import replace

import pytest

from greenworker.broker.task_stores import StartRecord, is_alive, this_process
from greenworker.errors import BrokerError
from greenworker.execution.outcome import Rejected, Succeeded
from greenworker.execution.request import Move, Request
from greenworker.execution.scheduling.gates.quarantine import (
    ISOLATION_TIME,
    MAX_SERIAL_SUSPECTS,
    VERDICT_CHECKS,
    VERDICT_INTERVAL,
    PoisonDetector,
)
from tests.support.clocks import FakeClock, FakeTimer
from tests.support.execution.fakes import make_app, make_request

GONE = "elsewhere boot 1 1"
APP = make_app()


class Log:
    """An in-memory StartLog that outlives the simulated processes."""

    def __init__(self) -> None:
        self.starts: dict[str, StartRecord] = {}
        self.fault: Exception | None = None
        self._deaths = 0

    def find(self, key: str) -> StartRecord | None:
        if self.fault is not None:
            raise self.fault
        return self.starts.get(key)

    def write(self, key: str, start: StartRecord) -> None:
        if self.fault is not None:
            raise self.fault
        self.starts[key] = start

    def delete(self, key: str) -> None:
        self.starts.pop(key, None)

    def close(self) -> None:
        pass

    def die(self) -> None:
        """Simulate the death of the process that wrote the records."""
        self._deaths += 1
        for key, start in self.starts.items():
            if start.process == this_process():
                self.starts[key] = replace(start, process=f"{GONE}{self._deaths}")


class Process:
    """A simulated worker process with its running and resumed requests."""

    def __init__(self, log: Log) -> None:
        self.clock = FakeClock()
        self.timer = FakeTimer(self.clock)
        self.running: list[Request] = []
        self.resumed: deque[Request] = deque()
        self.crashes = PoisonDetector(log, self.timer, 3, self.resumed.append, run_in_slot=operator.call)

    def take(self, task_id: str) -> Request:
        request = make_request(app=APP, task_id=task_id, redelivered=True)
        request.move(Move.SUBMIT)
        self.submit(request)
        return request

    def submit(self, request: Request) -> None:
        answer = None if request.stopping else self.crashes.acquire(request, None, None)
        if answer is None:
            if request.stopping is None:
                self.crashes.before_run(request)
            self.running.append(request)
            return
        answer.then(request)
        if answer.is_brief:
            self.submit(self.resumed.pop())

    def submit_resumed(self) -> None:
        while self.resumed:
            self.submit(self.resumed.popleft())

    def end(self, request: Request) -> None:
        self.running.remove(request)
        self.crashes.on_outcome(request, request.stopping or Succeeded(None))
        self.crashes.on_release(request)

    def runs(self, *task_ids: str) -> bool:
        return any(each.message.id in task_ids and each.stopping is None for each in self.running)

    def wait(self, seconds: float) -> None:
        self.clock.advance(seconds)
        self.timer.run_due()
        self.submit_resumed()


def bury_the_causes(tasks: int, *causes: str) -> tuple[int, set[str]]:
    """Simulate crashes until all tasks are settled. Return the number of crashes and the dead-lettered task ids.

    All tasks are running at the first crash. A process dies whenever it runs one of ``causes``.
    """
    log, left, buried, deaths = Log(), [f"id-{number}" for number in range(tasks)], set[str](), 1
    while left:
        assert deaths < 20
        process = Process(log)
        for task_id in left:
            process.take(task_id)
        process.submit_resumed()
        while left and not process.runs(*causes):
            for request in list(process.running):
                if isinstance(request.stopping, Rejected):
                    buried.add(request.message.id)
                left.remove(request.message.id)
                process.end(request)
            process.wait(VERDICT_INTERVAL)
        if left:
            deaths += 1
            log.die()
    assert log.starts == {}
    return deaths, buried


@pytest.mark.parametrize(("tasks", "most_deaths"), [(1, 3), (2, 3), (MAX_SERIAL_SUSPECTS, 3), (1_000, 4)])
def test_only_the_poison_task_is_dead_lettered(tasks: int, most_deaths: int) -> None:
    for cause in {"id-0", f"id-{tasks // 2}", f"id-{tasks - 1}"}:
        deaths, buried = bury_the_causes(tasks, cause)
        assert buried == {cause}
        assert 3 <= deaths <= most_deaths


def test_each_of_several_poison_tasks_is_dead_lettered() -> None:
    assert bury_the_causes(4, "id-0", "id-1", "id-2") == (5, {"id-0", "id-1", "id-2"})


def test_suspect_is_not_blamed_for_later_poison_task() -> None:
    log = Log()
    log.starts = {"harmless:0": StartRecord(1, False, GONE)}
    first = Process(log)
    first.take("harmless")
    first.submit_resumed()
    assert log.starts["harmless:0"] == StartRecord(2, True, this_process())
    log.die()  # killed by "deadly", which is on its first delivery and so has no record

    second = Process(log)
    harmless, deadly = second.take("harmless"), second.take("deadly")
    second.wait(VERDICT_INTERVAL)
    assert second.running == [deadly]
    log.die()

    third = Process(log)
    harmless, deadly = third.take("harmless"), third.take("deadly")
    third.submit_resumed()
    assert third.running == [harmless] and harmless.stopping is None
    third.end(harmless)
    third.submit_resumed()
    assert third.running == [deadly]
    log.die()

    fourth = Process(log)
    deadly, endless = fourth.take("deadly"), fourth.take("endless")
    for _ in range(VERDICT_CHECKS):
        assert fourth.running == [endless]
        fourth.wait(VERDICT_INTERVAL)
    assert isinstance(deadly.stopping, Rejected) and deadly.stopping.crashes == 3
    fourth.end(deadly)
    assert list(log.starts) == ["endless:0"]


def test_next_suspect_waits_until_the_record_of_a_finished_one_is_deleted() -> None:
    class SlowLog(Log):
        def delete(self, key: str) -> None:
            if key == "harmless:0":
                process.end(bystander)  # another task finishes meanwhile
                assert not process.resumed, "a crash now would count against the finished task"
            super().delete(key)

    log = SlowLog()
    log.starts = {f"{name}:0": StartRecord(1, False, GONE) for name in ("harmless", "deadly")}
    process = Process(log)
    harmless, _, bystander = map(process.take, ("harmless", "deadly", "bystander"))
    process.submit_resumed()
    process.end(harmless)
    process.submit_resumed()
    assert process.runs("deadly") and list(log.starts) == ["deadly:0"]


def test_slow_suspect_neither_blocks_others_nor_takes_their_blame() -> None:
    log = Log()
    log.starts = {f"id-{number}:0": StartRecord(1, False, GONE) for number in range(3)}
    process = Process(log)
    for number in range(3):
        process.take(f"id-{number}")
    process.submit_resumed()
    assert process.runs("id-0") and not process.runs("id-1")
    assert log.starts["id-0:0"] == StartRecord(2, True, this_process())
    process.wait(ISOLATION_TIME)
    assert process.runs("id-0") and process.runs("id-1") and not process.runs("id-2")
    assert not log.starts["id-0:0"].alone and not log.starts["id-1:0"].alone
    log.die()
    again = Process(log)
    request = again.take("id-0")
    again.submit_resumed()
    assert request.stopping is None and again.runs("id-0"), "it may run again: it was not alone"
    again.take("id-2")
    again.wait(ISOLATION_TIME)
    assert not again.runs("id-2"), "after another death it is watched for longer"
    again.wait(ISOLATION_TIME)
    assert again.runs("id-2")


def test_record_of_live_process_is_not_counted_as_crash() -> None:
    log = Log()
    log.starts = {"id-1:0": StartRecord(2, True, this_process())}  # it lost its connection but is still running
    process = Process(log)
    request = process.take("id-1")
    process.submit_resumed()
    assert request.stopping is None and log.starts["id-1:0"].deaths == 2


def test_crash_count_of_held_tasks_is_reported_for_prefetch() -> None:
    log, told = Log(), list[int]()
    first = Process(log)
    first.take("1")
    log.die()
    again = Process(log)
    again.crashes = PoisonDetector(
        log,
        again.timer,
        3,
        again.resumed.append,
        run_in_slot=operator.call,
        on_deaths=lambda: told.append(again.crashes.deaths),
    )
    new, old = again.take("2"), again.take("1")
    assert told == [1, 2]
    again.submit_resumed()
    for request in (new, old):
        again.end(request)
    assert (told, again.crashes.deaths) == ([1, 2, 0], 0)


def test_suspect_released_before_running_keeps_its_record() -> None:
    log = Log()
    log.starts = {f"id-{number}:0": StartRecord(1, False, GONE) for number in range(2)}
    process = Process(log)
    first, waits = process.take("id-0"), process.take("id-1")
    assert not process.running
    process.crashes.on_release(waits)
    assert log.starts["id-1:0"].deaths == 1
    process.submit_resumed()
    assert process.running == [first]
    process.end(first)
    assert list(log.starts) == ["id-1:0"]


def test_request_that_is_requeued_during_its_lookup_is_forgotten() -> None:
    process = Process(Log())
    request = make_request(redelivered=True)
    answer = process.crashes.acquire(request, None, None)
    request.move(Move.SETTLE)
    answer.then(request)
    assert (process.crashes.deaths, list(process.resumed)) == (0, [])


@pytest.mark.parametrize("fault", [BrokerError("away"), TypeError("away")], ids=["away", "written by another version"])
def test_unavailable_start_log_does_not_block_tasks(caplog: pytest.LogCaptureFixture, fault: Exception) -> None:
    log = Log()
    log.fault = fault
    process = Process(log)
    for number in range(3):
        process.take(f"id-{number}")
    assert len(process.running) == 3
    assert [record.message for record in caplog.records] == ["Poison-message detection is unavailable for now: away"]


def test_is_alive_detects_pid_reuse_and_reboot() -> None:
    host, boot, pid, started_at = this_process().split(" ")
    assert is_alive(this_process())
    assert not is_alive(f"{host} {boot} {pid} {int(started_at) + 1}"), "its pid was used again"
    assert not is_alive(f"{host} another-boot {pid} {started_at}")
    assert not is_alive(f"{host} {boot} 4194999 1")
