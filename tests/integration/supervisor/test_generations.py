"""A deploy happens whole or not at all. tests/unit/supervisor/test_simulation.py tries the other orders of events."""

import json
import os
import re
import signal
import time

import psutil
import pytest

from tests.support.polling import wait_until
from tests.support.scene import node
from tests.support.servers.rabbitmq import free_port
from tests.support.supervisor.named_workers import SECTIONS, SOURCE, Service, get
from tests.support.supervisor.processes import TIMEOUT, is_running
from tests.support.worker import run

pytestmark = [pytest.mark.full, pytest.mark.timeout(180)]

QUEUES = ("celery", "ledger", "export")
SLOW_IMPORT = "wait_for(Path('imported').exists)"
SLOW_EXPORT = """
@signals.celeryd_init.connect
def hold_export(sender, **_):
    if sender.startswith("export"):
        wait_for(lambda: Path("succeed").exists() or Path("fail").exists())
        if Path("fail").exists():
            sys.exit(70)
"""


@pytest.fixture
def service(open_scene):
    return Service(open_scene("redis", results="redis"))


def deploy(service, worker, version, code="", sections=SECTIONS):
    service.write(sections, SOURCE.replace('"old"', repr(version)) + code)
    worker.send(signal.SIGHUP)


def versions(service):
    results = [service.send("describe", queue) for queue in QUEUES * 3]
    return {each.get(TIMEOUT)["version"] for each in results}


def generations(service, *names):
    nodes = ",".join(map(node, names))
    table = run(service.scene.folder, "status", "-b", service.scene.url, "-d", nodes, "--timeout", "30").stdout
    return dict(re.findall(r"^(\S+)@.* (\d+)$", table, re.MULTILINE))


def test_a_second_reload_during_the_import_deploys_its_own_code(service):
    with service.running() as worker:
        deploy(service, worker, "second", SLOW_IMPORT)
        wait_until(lambda: len(service.events("import")) == 2, TIMEOUT)
        deploy(service, worker, "third")
        worker.wait_for_line("Quiet: accepting no new work", TIMEOUT, count=3)
        assert versions(service) == {"third"}
        assert worker.output.count("runs generation 3") == 3
        assert worker.stop() == 0
    assert "ERROR" not in worker.output


@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
def test_a_release_that_fails_in_one_worker_runs_no_task(open_scene, broker):
    service = Service(open_scene(broker, results="redis"))
    with service.running() as worker:
        before = set(psutil.Process(worker.pid).children())
        deploy(service, worker, "new", SLOW_EXPORT)
        worker.wait_for_line(r"^(default|ledger)@\S+ ready", TIMEOUT, count=4)
        assert versions(service) == {"old"}
        assert generations(service, "ledger", "ledger.new-1") == {"ledger": "1", "ledger.new-1": "2"}
        (service.scene.folder / "fail").touch()
        worker.wait_for_line("generation 2 has failed to start", TIMEOUT)
        wait_until(lambda: set(psutil.Process(worker.pid).children()) == before, TIMEOUT)
        assert versions(service) == {"old"}
        assert len(service.events("ready")) == 3


@pytest.mark.parametrize("environ", [{}, {"GREENWORKER_TASK_THREAD_SAFE": "yes"}], ids=["default", "green"])
def test_a_crash_and_a_command_during_standby_reach_the_new_generation(service, environ):
    with service.running(**environ) as worker:
        deploy(service, worker, "new", SLOW_EXPORT)
        worker.wait_for_line(r"^(default|ledger)@\S+ ready", TIMEOUT, count=4)
        service.scene.celery.control.add_consumer("extra", destination=[node("default")])
        worker.wait_for_line("Remote control: add_consumer", TIMEOUT, count=2)
        os.kill(service.pid_of("ledger"), signal.SIGKILL)
        worker.wait_for_line("runs generation 1 as ledger@", TIMEOUT, count=2)
        results = [service.send("post", "ledger", number, "release" if number == 0 else None) for number in range(8)]
        wait_until(lambda: service.events("begin"), TIMEOUT)
        (service.scene.folder / "succeed").touch()
        worker.wait_for_line("Quiet: accepting no new work", TIMEOUT, count=3)
        assert service.describe("extra")["version"] == "new"
        (service.scene.folder / "release").touch()
        results[-1].get(TIMEOUT)
    assert service.events("begin", "end") == [f"{event}:{number}" for number in range(8) for event in ("begin", "end")]


def test_the_history_has_a_deploy_only_when_a_generation_takes_over(service):
    folder = service.scene.folder
    with service.running(GREENWORKER_TASK_HISTORY="1h") as worker:
        deploy(service, worker, "failing", SLOW_EXPORT)
        worker.wait_for_line(r"^(default|ledger)@\S+ ready", TIMEOUT, count=4)
        (folder / "fail").touch()
        worker.wait_for_line("generation 2 has failed to start", TIMEOUT)
        (folder / "fail").unlink()
        deploy(service, worker, "new", SLOW_EXPORT)
        worker.wait_for_line(r"^(default|ledger)@\S+ ready", TIMEOUT, count=6)
        assert versions(service) == {"old"}
        released_at = time.time()
        (folder / "succeed").touch()
        worker.wait_for_line("Quiet: accepting no new work", TIMEOUT, count=3)
        assert versions(service) == {"new"}
        assert worker.stop() == 0

    def top(*arguments):
        return run(folder, "top", "-b", service.scene.url, "--since", *arguments)

    first = top("1h", "--json")
    _, reloaded_at = json.loads(first.stdout)["deploys"]
    assert reloaded_at >= released_at
    assert re.search(r"runs +9 +9\b", top(first.stderr.split()[-1]).stdout)
    missing = top("0s")
    assert missing.returncode == 1 and "No deploy since" in missing.stderr


def test_a_missing_queue_fails_the_reload(open_scene):
    service = Service(open_scene("rabbitmq", results="redis"))
    with service.running("--only", "ledger") as worker:
        deploy(service, worker, "new", sections="[worker ledger]\nqueues = absent\n[queue absent]\ndeclare = no\n")
        worker.wait_for_line("generation 2 has failed to start", TIMEOUT)
        assert "queue absent does not exist" in worker.output
        assert service.describe("ledger")["version"] == "old"


def test_a_broadcast_shutdown_reaches_a_generation_that_cannot_hear_it_yet(service):
    with service.running() as worker:
        deploy(service, worker, "new", SLOW_IMPORT, SECTIONS + "[worker mail]")
        wait_until(lambda: len(service.events("import")) == 2, TIMEOUT)
        family = psutil.Process(worker.pid).children(recursive=True)
        service.scene.celery.control.shutdown()
        assert worker.wait(TIMEOUT) == 0
    assert not any(is_running(each.pid) for each in family)
    assert "a reload starts it again" not in worker.output


@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
def test_a_new_supervisor_waits_for_the_orphan_of_a_worker_with_one_slot(open_scene, broker):
    service = Service(open_scene(broker, results="redis"))
    with service.running() as first:
        results = [service.send("post", "ledger", number, "release" if number == 0 else None) for number in range(8)]
        wait_until(lambda: service.events("begin"), TIMEOUT)
        os.kill(first.pid, signal.SIGKILL)
        with service.running() as second:
            assert service.describe("celery")["node"] == "default"
            assert "(ledger) of an earlier supervisor" in second.output
            (service.scene.folder / "release").touch()
            results[-1].get(TIMEOUT)
            assert service.describe("ledger")["node"] == "ledger"
            assert second.stop() == 0
    assert service.events("begin", "end") == [f"{event}:{number}" for number in range(8) for event in ("begin", "end")]


def test_a_release_whose_children_cannot_start_does_not_take_over(service):
    with service.running("--only", "ledger") as worker:
        deploy(service, worker, "new", "signals.worker_process_init.connect(lambda **_: sys.exit(1), weak=False)")
        worker.wait_for_line("generation 2 has failed to start", TIMEOUT)
        assert service.describe("ledger")["version"] == "old"


def test_only_the_generation_that_serves_sends_its_schedule(service):
    sections = f"[beat]\nenabled = yes\n{SECTIONS}"
    schedule = 'app.conf.beat_schedule = {"other": {"task": "proj.tick", "schedule": 0.5, "args": [":new"]}}'
    service.write(sections)
    with service.running(BEAT="yes") as worker:
        service.send("post", "celery", 0, "release")
        wait_until(lambda: service.events("begin"), TIMEOUT)
        deploy(service, worker, "new", SLOW_EXPORT + schedule, sections)
        worker.wait_for_line(r"^default@\S+ ready", TIMEOUT, count=2)
        count = len(service.events("tick"))
        wait_until(lambda: len(service.events("tick")) >= count + 8, TIMEOUT)
        assert not service.events("tick:new")
        (service.scene.folder / "succeed").touch()
        wait_until(lambda: service.events("tick")[-5:] == ["tick:new"] * 5, TIMEOUT)
        assert not service.events("end"), "the old process is still there"
        (service.scene.folder / "release").touch()
        assert worker.stop() == 0


def test_an_old_process_keeps_its_ack_through_an_outage(service):
    proxy, port = service.scene.proxy(), free_port()
    service.write(SECTIONS, SOURCE + "app.conf.task_acks_late = True")
    with service.running(
        "--only", "ledger", "-b", service.scene.through(proxy), "--http-listen", f"127.0.0.1:{port}"
    ) as worker:
        results = [service.send("post", "ledger", 0, "release"), service.send("post", "ledger", 1)]
        wait_until(lambda: service.events("begin"), TIMEOUT)
        worker.send(signal.SIGHUP)
        worker.wait_for_line("Quiet: accepting no new work", TIMEOUT)

        def running():
            return [each["running"] for each in json.loads(get(port, "/status")[1])["processes"]]

        wait_until(lambda: "has been replaced" in get(port, "/status")[1], TIMEOUT)
        assert get(port, "/readyz")[0] == 200
        proxy.refuse()
        proxy.cut()
        (service.scene.folder / "release").touch()
        wait_until(lambda: not any(running()), TIMEOUT)
        time.sleep(3)  # the supervisor would have stopped it after a second or two
        assert len(running()) == 2
        proxy.refuse(False)
        results[1].get(TIMEOUT)
    assert "Could not requeue" not in worker.output
    assert service.events("begin") == ["begin:0", "begin:1"]


def test_a_relative_settings_file_is_found_again_after_workdir(service):
    folder = service.scene.folder
    (folder / "current").mkdir()
    (folder / "current/proj.py").write_text(SOURCE)
    with service.running("--only", "ledger", "--workdir", "current", PWD=str(folder)) as worker:
        assert f"Sent HUP to process {worker.pid}" in run(folder, "reload", "-C", "service.ini").stderr
        worker.wait_for_line("runs generation 2", TIMEOUT)
