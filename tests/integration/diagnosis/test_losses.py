"""``doctor`` reports each kind of lost work, and the file and the command of ``--write`` cure it."""

import json
import re
import shlex
import subprocess
import sys
from dataclasses import fields

import pytest

from greenworker.base.resources import cpu_count
from greenworker.control.diagnosis.vitals import NodeVitals, TaskVitals
from tests.support.execution.advice import sections_of, switched_on
from tests.support.monitoring.diagnosis import NODE, Shop, wait_for_value
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.limited_service import Service
from tests.support.servers.redis_server import RedisServer

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]


@pytest.fixture
def shop(redis_url, tmp_path_factory, open_scene):
    with RedisServer(tmp_path_factory.mktemp("redis")) as server:
        shop = Shop(open_scene("redis", url=server.url()), "celery")
        (shop.scene.folder / "shop.py").write_text(load_program("diagnosis/losses"))
        yield shop
        shop.scene.close()


def start(shop, *arguments, **sections):
    options = {"app": "shop:app", "environ": shop.environ, "arguments": ["-n", NODE, *arguments]}
    return shop.scene.start("worker", **options, **sections)[0]


def ended(shop):
    costs = shop.scene.client.control.inspect(NODE, 20.0).deployment_facts()["costs"]
    return sum(each["runs"] for each in costs.values())


def run_all(shop, *calls):
    before = ended(shop)
    for call in calls:
        shop.send(*call)
    wait_until(lambda: ended(shop) >= before + len(calls), 90.0)


def doctor(shop, *flags):
    return json.loads(shop.run_with_workers("doctor", "--json", "--timeout", "3s", *flags).stdout)


def warnings(report, check="losses"):
    found = (each for each in report["findings"] if (each["level"], each["check"]) == ("warning", check))
    return "\n".join(f"{each['text']}: {each['fix']}" for each in found)


def written(shop):
    """Return what the doctor's file sets once its owner has switched on every line."""
    file = shop.scene.folder / "next.ini"
    return sections_of(switched_on(file.read_text())) if file.exists() else {}


def test_one_restart_with_the_written_file_ends_the_losses(shop):
    service = Service(seconds=0.2, capacity=3)
    with service.running() as host:
        traffic = [("purge",)] * 12 + [("deliver", host)] * 12
        worker = start(shop, "-c", "6", "-P", "gevent")
        # A single burst of refusals might be an outage. It takes a second round to end the first burst, and a third to
        # begin another. On a busy machine, a round's calls can be too far apart to be refused.
        refused = {0}
        for _ in range(10):
            run_all(shop, *traffic)
            refused.add(service.refused)
            if len(refused) > 3:
                break
        report = doctor(shop, "--write", "next.ini")
        assert report["tasks"]["shop.deliver"]["caught"] == service.refused > 0
        sections = written(shop)
        assert "worker" not in sections, "a service that refuses calls is not sent more"
        assert 1 <= int(sections[f"host {host}"]["max_running"]) <= service.capacity

        again = shop.run("doctor", "--timeout", "3s", "--write", "worker.ini")
        assert (again.returncode, "expected a new file" in again.stderr) == (64, True)
        assert "doctor" not in (shop.scene.folder / "worker.ini").read_text()

        worker.stop()
        file = shop.scene.folder / "next.ini"
        file.write_text(switched_on(file.read_text()))
        (command,) = map(shlex.split, report["commands"])
        assert command[:2] == ["greenworker", "worker"]
        start(shop, *command[2:])
        service.refused = 0
        run_all(shop, *traffic)
        report = doctor(shop)
    assert (service.refused, warnings(report), warnings(report, "refusals")) == (0, "", "")


@pytest.mark.parametrize("isolation", ["green", "process"])
def test_failed_and_caught_errors_are_counted_and_advised_commands_run(shop, isolation):
    start(shop, "-c", "2", "--isolation", isolation)
    run_all(shop, *[("divide", 0), ("divide", 1), ("catches",), ("polls",), ("expects",)] * 2)
    report = doctor(shop)
    assert re.findall(r"(shop.\w+) .* in (\d of \d) runs since the start", warnings(report)) == [
        ("shop.catches", "2 of 2"),
        ("shop.divide", "2 of 4"),
    ]
    assert report["tasks"]["shop.divide"]["tally"]["bad_runs"] == 2
    assert report["tasks"]["shop.catches"]["suits"] == "unknown"

    shop.environ["COLUMNS"] = "100"
    text = shop.run_with_workers("doctor", "-C", "worker.ini").stdout
    for row in "divide +4 +2 +0 +0", "polls +2 +0 +2 +0", "catches +2 +0 +0 +2":
        assert re.search(row, text)
    commands = re.findall(r"(greenworker task -A shop:app -C worker.ini \S+) has the details", text)
    command = [sys.executable, "-m", *shlex.split(commands[0])]
    done = subprocess.run(command, capture_output=True, timeout=60, check=False, **shop.process_options)
    assert "FAILURE" in done.stdout


@pytest.mark.parametrize("task", ["deliver", "deliver_or_raise"])
def test_one_outage_gets_no_limit(shop, task):
    service = Service(seconds=0.5, outage=(8, 10))
    with service.running() as host:
        start(shop, "--thread-safe", "-c", "40")
        for _ in range(4):
            run_all(shop, (task, host), (task, host))
        while not service.refused:
            run_all(shop, *[(task, host)] * 40)
        for _ in range(3):
            run_all(shop, *[(task, host)] * 40)
    report = doctor(shop, "--write", "next.ini")
    assert f"shop.{task}" in warnings(report)
    assert "max_running" not in warnings(report) + warnings(report, "refusals")
    assert not [name for name in written(shop) if name.startswith("host")]


def test_refusals_that_do_not_depend_on_the_load_get_no_limit(shop):
    service = Service(seconds=0.5, flaky_share=0.1)  # as with one broken customer on a shared host
    with service.running() as host:
        start(shop, "-c", "4")
        run_all(shop, *[("deliver", host)] * 120)
    report = doctor(shop, "--write", "next.ini")
    assert report["tasks"]["shop.deliver"]["caught"] == service.refused > 0
    assert not [name for name in written(shop) if name.startswith("host")]
    assert "runs have gone wrong" in (shop.scene.folder / "next.ini").read_text().replace("\n# ", " ")


def test_the_doctor_prints_a_command_for_each_answer_of_the_owner(shop):
    start(shop, "-c", "4")
    run_all(shop, *[("purge",)] * 30)
    report = shop.run_with_workers("doctor", "--timeout", "3s", "--write", "next.ini").stdout
    as_written, switched = re.findall(r"^greenworker worker .* -C \S+next.ini$", report, re.MULTILINE)
    assert ("-c 4" in as_written, "-c 4" in switched) == (True, False)


def test_a_task_that_has_waited_for_a_hosts_limit_is_promised_no_gain(shop):
    with Service(seconds=0.1).running() as host:
        start(shop, "-P", "gevent", "-c", "20", **{f"host {host}": {"max_running": 2}})
        run_all(shop, *[("deliver", host)] * 40)
    task = doctor(shop)["tasks"]["shop.deliver"]
    assert (task["limiting_section"], task["per_core"]) == (f"[host {host}]", None)


def test_a_task_is_promised_no_more_runs_at_once_than_its_rate_allows(shop):
    with Service(seconds=0.3).running() as host:
        start(shop, "-P", "gevent", "-c", "20", **{"limit shop.deliver": {"rate_limit": "5/s"}})
        run_all(shop, *[("deliver", host)] * 12)
    report = shop.run_with_workers("doctor", "--timeout", "3s").stdout
    assert re.search(r"shop.deliver: about \d, because its limit allows no more", report), report


def test_a_time_limit_that_ends_the_wait_for_a_hosts_limit_gets_the_cure_and_no_more_slots(shop):
    """Only a section with a wildcard lets the backlog into the slots."""
    with Service(seconds=0.3).running() as host:
        start(shop, "--thread-safe", "-c", "30", "--soft-time-limit", "2", **{"host 127.*": {"max_running": 1}})
        run_all(shop, *[("deliver", host)] * 30)
    report = doctor(shop, "--write", "next.ini")
    assert "set max_running in [limit TASK] too" in warnings(report)
    assert "worker" not in written(shop)


def test_a_misspelled_section_is_reported(shop):
    worker = start(shop, **{"task shop.delivr": {"isolation": "process"}})
    warning = "[task shop.delivr] matches no task, so it has no effect; did you mean shop.deliver?"
    wait_until(lambda: warning in worker.output)
    assert warning in warnings(doctor(shop, "-C", "worker.ini"), "settings")


def test_a_gevent_project_hears_of_an_error_that_shows_sharing(shop):
    start(shop, "-c", "4", "-P", "gevent", **{"task shop.*": {"time_limit": "1m"}})
    run_all(shop, *[("reads",)] * 4)
    report = doctor(shop, "--write", "next.ini")
    assert re.search(r"ConcurrentObjectUseError.*\n\[task shop.reads\]\nisolation = process", warnings(report))
    assert written(shop)["task shop.reads"] == {"isolation": "process"}  # it inherits the time limit


def test_runs_that_give_up_at_a_lock_get_advice_but_no_limit(shop):
    start(shop, "-c", "6", "-P", "gevent")
    run_all(shop, *[("reindex",), ("unindex",)] * 8)
    report = doctor(shop)
    assert re.search(r"\(LockError\): .*give the lock a longer timeout", warnings(report))
    assert not [each for each in report["findings"] if each["sections"]]


def test_a_memory_budget_with_room_for_too_few_children_is_reported(shop):
    start(shop, "-c", str(4 * cpu_count()), worker={"memory_budget": "64MiB"})
    run_all(shop, *[("purge",)] * 9)
    assert f"allows {cpu_count()} of the {4 * cpu_count()} children" in wait_for_value(
        lambda: warnings(doctor(shop), "isolation")
    )


@pytest.mark.parametrize("isolation", ["process", "green"])
def test_a_receiver_that_fails_in_every_run_is_reported(shop, isolation):
    start(shop, "--isolation", isolation)
    run_all(shop, *[("audited",)] * 12)
    report = doctor(shop)
    assert warnings(report, "receivers").startswith(
        "A signal's receiver has failed 12 time(s) in 12 runs, which went on without it: audit raised RuntimeError"
    )
    assert not warnings(report)


def test_the_records_have_a_field_for_all_that_a_worker_reports(shop):
    """``read`` ignores unknown keys, so a misspelled one would silently leave its field at the default."""
    start(shop)
    run_all(shop, ("purge",))
    reply = shop.scene.client.control.inspect(NODE, 20.0).vitals()
    assert reply.keys() == {field.name for field in fields(NodeVitals)}
    assert reply["tasks"]["shop.purge"].keys() == {field.name for field in fields(TaskVitals)}
