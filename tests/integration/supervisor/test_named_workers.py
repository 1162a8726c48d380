"""One service runs several workers, from sections [worker NAME] and one import of the project."""

import json
import os
import re
import signal
import socket

import psutil
import pytest

from tests.support.polling import wait_until
from tests.support.scene import node
from tests.support.servers.rabbitmq import free_port
from tests.support.supervisor.named_workers import SECTIONS, SOURCE, Service, get
from tests.support.supervisor.processes import TIMEOUT, is_running


@pytest.fixture
def service(open_scene):
    return Service(open_scene("redis", results="redis"))


def test_each_worker_has_its_own_queues_flags_and_signals_from_one_import(service):
    service.write(f"[beat]\nenabled = yes\n{SECTIONS}")
    port = free_port()
    with service.running("--http-listen", f"127.0.0.1:{port}", "--log-format", "json", BEAT="yes") as worker:
        nodes = [service.describe(queue)["node"] for queue in ("celery", "notify", "ledger", "export")]
        assert nodes == ["default", "default", "ledger", "export"]
        assert service.describe("export")["pid"] != service.describe("export")["pid"]
        assert [service.describe(queue)["nice"] for queue in ("celery", "export")] == [os.nice(0), max(5, os.nice(0))]
        sleeps = [service.send("sleep", queue, 1.5) for queue in ("celery", "export")]
        assert [each.get(TIMEOUT) for each in sleeps] == ["slept", "limited"]
        wait_until(lambda: service.events("tick"), TIMEOUT)
        assert len(service.scene.celery.control.ping([f"ledger@{socket.gethostname()}"], timeout=TIMEOUT)) == 1
        assert 'greenworker_worker_slots{worker="ledger"} 1.0' in get(port, "/metrics")[1]
        for queue in "celery", "ledger", "export":
            wait_until(lambda queue=queue: f'queue_messages{{queue="{queue}"}}' in get(port, "/metrics")[1], TIMEOUT)
        assert get(port, "/readyz")[0] == get(port, "/readyz?worker=ledger")[0] == 200
        assert get(port, "/readyz?worker=other")[0] == 503
        family = psutil.Process(worker.pid).children(recursive=True)
        assert worker.stop() == 0
    assert not any(is_running(each.pid) for each in family)
    assert service.events("import", "beat") == ["import", "beat"]
    for event in "init", "ready":
        assert sorted(service.events(event)) == [f"{event}:{name}" for name in ("default", "export", "ledger")]
    lines = [json.loads(line) for line in worker.output.splitlines() if "proj.describe" in line]
    assert {line["worker"] for line in lines} == {"default", "ledger", "export"}


@pytest.mark.environment("shared")
@pytest.mark.full
@pytest.mark.parametrize(
    ("broker", "shared"),
    [
        pytest.param("redis", "", id="redis"),
        pytest.param("rabbitmq", "", id="rabbitmq", marks=pytest.mark.full),
        pytest.param("redis", "[worker]\npool = eventlet\npreload = yes", id="eventlet", marks=pytest.mark.full),
    ],
)
def test_reload_keeps_the_order_of_a_worker_with_one_slot(open_scene, broker, shared):
    service = Service(open_scene(broker, results="redis"))
    service.write(shared + SECTIONS)
    with service.running() as worker:
        results = [service.send("post", "ledger", number, "release" if number == 0 else None) for number in range(8)]
        wait_until(lambda: service.events("begin"), TIMEOUT)
        service.write(shared + SECTIONS, SOURCE.replace('"old"', '"new"'))
        worker.send(signal.SIGHUP)
        worker.wait_for_line("Quiet: accepting no new work", TIMEOUT, count=3)
        assert service.describe("celery")["version"] == "new"
        (service.scene.folder / "release").touch()
        results[-1].get(TIMEOUT)
        assert service.describe("ledger")["version"] == "new"
    assert service.events("begin", "end") == [f"{event}:{number}" for number in range(8) for event in ("begin", "end")]
    assert service.events("import") == ["import"] * 2


@pytest.mark.full
def test_a_crash_or_a_remote_shutdown_concerns_one_worker(service):
    with service.running() as worker:
        before = {name: service.pid_of(name) for name in ("default", "ledger", "export")}
        os.kill(before["ledger"], signal.SIGKILL)
        worker.wait_for_line(r"\(ledger\) exited \(by SIGKILL\)", TIMEOUT)
        assert service.describe("ledger")["node"] == "ledger"
        service.scene.celery.control.shutdown(destination=[node("export")])
        worker.wait_for_line("Worker export was shut down by remote control", TIMEOUT)
        assert service.pid_of("default") == before["default"]
        assert service.events("import") == ["import"]
        assert service.events("init").count("init:ledger") == 2, "its new process needs what the receivers set up"
        worker.send(signal.SIGHUP)
        assert service.describe("export")["node"] == "export"
        service.scene.celery.control.shutdown()
        assert worker.wait(TIMEOUT) == 0


@pytest.mark.full
def test_reload_adds_and_removes_workers_unless_the_new_code_is_broken(service):
    changed = SECTIONS.replace("[worker export]", "[worker mail]")
    with service.running() as worker:
        export = service.pid_of("export")
        service.write(changed, "1 / 0")
        worker.send(signal.SIGHUP)
        worker.wait_for_line("keeping the old workers", TIMEOUT)
        os.kill(service.pid_of("ledger"), signal.SIGKILL)
        worker.wait_for_line("by SIGKILL", TIMEOUT)
        assert [service.describe(queue)["version"] for queue in ("ledger", "export")] == ["old", "old"]
        service.write(changed)
        worker.send(signal.SIGHUP)
        assert service.describe("mail")["node"] == "mail"
        wait_until(lambda: not is_running(export), TIMEOUT)


@pytest.mark.full
def test_a_worker_may_have_several_processes_or_another_pool(service):
    service.write("[worker default]\n[worker wide]\nprocesses = 2\n[worker native]\npool = threads\n")
    with service.running() as worker:
        assert not service.describe("native")["patched"]
        os.kill(service.pid_of("wide-2"), signal.SIGKILL)
        worker.wait_for_line(r"^wide-2@\S+ ready", TIMEOUT, count=2)
        assert service.describe("wide")["node"] in {"wide", "wide-2"}
        assert worker.stop() == 0
    assert service.events("import") == ["import"] * 2
    for event in "init", "ready":
        assert sorted(service.events(event)) == [f"{event}:{name}" for name in ("default", "native", "wide")]


@pytest.mark.full
@pytest.mark.parametrize("setting", ["pool = gevent", "isolation = green"])
@pytest.mark.parametrize("is_first", [False, True])
def test_only_the_worker_with_green_tasks_is_patched(service, setting, is_first):
    sections = ["[worker plain]\nqueues = plain\n", f"[worker green]\nqueues = green\n{setting}\n"]
    service.write("[worker]\npreload = yes\n" + "".join(reversed(sections) if is_first else sections))
    with service.running() as worker:
        for name in "plain", "green":
            described = service.describe(name)
            assert described["patched"] == (described["pid"] == service.pid_of(name)) == (name == "green")
        assert sorted(re.findall(r"^  pool +(\w+)", worker.output, re.MULTILINE)) == ["gevent", "threads"]
        assert worker.stop() == 0
    assert "Traceback" not in worker.output


@pytest.mark.full
def test_only_runs_one_worker_with_the_flags_and_without_the_first_ones_beat(service):
    service.write(f"[beat]\nenabled = yes\n{SECTIONS}")
    with service.running("--only", "export", "-Q", "other", BEAT="yes"):
        assert service.describe("other")["node"] == "export"
    assert service.events("init", "beat") == ["init:export"]


@pytest.mark.full
def test_a_worker_that_cannot_start_fails_the_start_and_is_named(service):
    service.write("[worker default]\n[worker broken]\n")
    worker = service.worker()
    worker.launch()
    assert worker.wait(TIMEOUT) == 70
    assert "(broken) failed to start" in worker.output


@pytest.mark.full
def test_detach_waits_for_every_worker(service):
    service.write("[worker default]\n[worker broken]\n")
    worker = service.worker("--detach", "--logfile", "%n.log")
    worker.launch()
    assert worker.wait(TIMEOUT) == 70
    assert "(broken) failed to start" in (service.scene.folder / "greenworker.log").read_text()
    assert "Warm shutdown" in (service.scene.folder / "default.log").read_text()


@pytest.mark.full
def test_a_worker_is_not_started_twice(service):
    with service.running("--only", "default,ledger") as first:
        second = service.worker("--only", "export,ledger")
        second.launch()
        try:
            assert second.wait(TIMEOUT) == 64
        finally:
            second.kill()
        assert f"process {first.pid} is already running workers named {node('ledger')}" in second.output
        with service.running("--only", "export"):
            assert service.describe("export")["node"] == "export"


@pytest.mark.full
@pytest.mark.parametrize("is_reload", [False, True])
def test_a_stop_reaches_workers_that_have_only_just_been_forked(service, is_reload):
    release = service.scene.folder / "release"
    (service.scene.folder / "events").touch()
    worker = service.worker(HOLD_FORKS="yes")
    if is_reload:
        release.touch()
    worker.launch()
    try:
        if is_reload:
            worker.wait_for_line("worker processes are ready", TIMEOUT)
            release.unlink()
            worker.send(signal.SIGHUP)
        wait_until(lambda: len(service.events("fork")) == (6 if is_reload else 3), TIMEOUT)
        family = psutil.Process(worker.pid).children(recursive=True)
        worker.send(signal.SIGTERM)
        worker.wait_for_line("stopping the workers", TIMEOUT)
        release.touch()
        assert worker.wait(TIMEOUT) == 0
    finally:
        worker.kill()
    assert not any(is_running(each.pid) for each in family)
