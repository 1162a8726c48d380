"""Verdicts across restarts and deploys of a prefork project, whose workers have no flags and keep no files."""

import itertools
import threading
from collections import Counter
from contextlib import contextmanager

import pytest

from greenworker import __version__
from tests.support.execution.billing import CHANGING_LINE, SOURCE, billing, burst, run_until, verdict
from tests.support.execution.isolation import isolation_of
from tests.support.polling import wait_until
from tests.support.repository.released import released
from tests.support.worker import REPOSITORY

full = pytest.mark.full
UNSAFE = SOURCE.replace(CHANGING_LINE, "assert bill.run(customer) == f'key {customer}'")
HARMLESS = SOURCE.replace(CHANGING_LINE, "time.sleep(0.11)")
NUMBERS = itertools.count()


def pod(scene, *arguments, **options):
    """Return a worker with an empty state directory."""
    name = f"pod{next(NUMBERS)}"
    state = {"state_directory": scene.folder / name}
    return billing(scene, "-n", f"{name}@lab", *arguments, name=name, worker=state, **options)


def backlog(scene, name, count):
    return scene.send_each(name, [[number] for number in range(count)])


@pytest.fixture
def scene(open_scene):
    return open_scene("redis", results="redis")


@pytest.mark.parametrize("broker", ["redis", *(pytest.param(each, marks=full) for each in ("rabbitmq", "postgresql"))])
def test_verdict_outlives_the_last_worker_but_not_an_unsafe_edit(open_scene, broker):
    scene = open_scene(broker, results="redis")
    with pod(scene):
        run_until(scene, "notify", "examined")
    ids = backlog(scene, "notify", 20)
    with pod(scene) as worker:
        assert set(map(scene.outcome, ids)) == {worker.pid}
        assert not isolation_of(scene)["children"]
    ids = backlog(scene, "notify", 30)
    with pod(scene, source=UNSAFE) as worker:
        places = set(map(scene.outcome, ids))
        assert {type(each) for each in places} == {int}
        assert worker.pid not in places
        assert verdict(scene, "notify")["cause"] == "shares"


@full
def test_name_stays_green_after_an_unrelated_edit_while_one_child_examines_it(scene):
    with pod(scene):
        run_until(scene, "notify", "examined")
    (scene.folder / "views.py").touch()
    with pod(scene) as worker:
        places = run_until(scene, "notify", "examined")
        assert len(set(places) - {worker.pid}) == 1
        assert places.count(worker.pid) > len(places) / 2


@full
def test_edited_name_is_examined_without_being_busy(scene):
    with pod(scene):
        run_until(scene, "notify", "examined")
    with pod(scene, source=HARMLESS) as worker:
        assert verdict(scene, "notify")["reason"].startswith("billing has changed")
        places = [scene.run("notify", number) for number in range(8)]
        assert worker.pid not in places[:5]
        assert places[-1] == worker.pid


@full
def test_new_log_line_does_not_turn_a_barred_name_green(scene):
    with pod(scene):
        run_until(scene, "bill", "shares")
    edited = SOURCE.replace("    client.key = f", "    print('billing')\n    client.key = f")
    ids = backlog(scene, "bill", 40)
    with pod(scene, "--task-begins-green", source=edited):
        assert list(map(scene.outcome, ids)) == [f"key {number}" for number in range(40)]
        assert verdict(scene, "bill")["cause"] == "shares"


@full
def test_old_code_stays_green_beside_new_code_that_is_barred(scene):
    with pod(scene) as old:
        run_until(scene, "notify", "examined")
        with pod(scene, source=UNSAFE) as new:

            def is_barred():
                places = set(burst(scene, "notify", 60))
                assert {type(each) for each in places} == {int}
                assert new.pid not in places
                return "notify stays in child processes: concurrent runs" in new.output

            wait_until(is_barred, 90)
        assert set(burst(scene, "notify")) == {old.pid}
    with pod(scene) as rolled_back:
        assert set(burst(scene, "notify")) == {rolled_back.pid}


@full
def test_verdict_of_0_9_stays_green_across_the_upgrade_only(scene, tmp_path):
    folders = released("0.9.0", tmp_path), scene.folder, REPOSITORY
    with billing(scene, environ={"PYTHONPATH": ":".join(map(str, folders))}):
        run_until(scene, "notify", "examined")
    with billing(scene) as worker:
        assert scene.run("notify", 1) == worker.pid
    with billing(scene, source=UNSAFE):
        assert verdict(scene, "notify")["cause"] == "changed"


NOTE_STARTS = """
@signals.task_prerun.connect
def note_start(task_id, task, **kwargs):
    note(event="start", id=task_id, task=task.name, pid=os.getpid())
"""


@contextmanager
def traffic(scene):
    """Send a safe and an unsafe task five times a second each, and yield the growing lists of their ids."""
    safe, unsafe = [], []
    stopped = threading.Event()

    def send():
        while not stopped.wait(0.2):
            safe.extend(scene.send("notify", len(safe)))
            unsafe.extend(scene.send("bill", len(unsafe)))

    sender = threading.Thread(target=send)
    sender.start()
    try:
        yield safe, unsafe
    finally:
        stopped.set()
        sender.join(90)


@full
@pytest.mark.every_environment
@pytest.mark.parametrize("broker", ["redis", "rabbitmq", "postgresql"])
def test_upgrade_from_0_9_and_rollback_under_traffic_keep_verdicts_and_tasks(open_scene, broker, tmp_path):
    scene = open_scene(broker, results="redis")
    folders = released("0.9.0", tmp_path), scene.folder, REPOSITORY
    environs = {"0.9.0": {"PYTHONPATH": ":".join(map(str, folders))}, __version__: {}}
    source = SOURCE + NOTE_STARTS
    with traffic(scene) as (safe, unsafe):
        with billing(scene, source=source, environ=environs["0.9.0"]) as worker:
            run_until(scene, "notify", "examined")
            run_until(scene, "bill", "shares")
            assert worker.stop() == 0
        for version in __version__, "0.9.0":
            earlier = len(scene.journal.lines())
            with billing(scene, source=source, environ=environs[version]) as worker:
                burst(scene, "notify")
                burst(scene, "bill")
                assert worker.stop() == 0
            assert f"greenworker {version}" in worker.output
            assert "Traceback" not in worker.output
            starts = [line for line in scene.journal.lines()[earlier:] if line["event"] == "start"]
            safe_pids = [line["pid"] for line in starts if line["task"] == "tests.notify"]
            assert worker.pid in safe_pids[:4]  # without the verdict, at least five would be examined first
            assert worker.pid not in [line["pid"] for line in starts if line["task"] == "tests.bill"]
    with billing(scene, source=source):
        assert [scene.outcome(each) for each in unsafe] == [f"key {number}" for number in range(len(unsafe))]
        assert {type(scene.outcome(each)) for each in safe} == {int}
    assert set(Counter(scene.ids("start")).values()) == {1}


IN_THREAD = """
import asyncio, helper
from concurrent.futures import ThreadPoolExecutor
executor = ThreadPoolExecutor(50)
@task
def in_executor(customer):
    return executor.submit(helper.call, customer).result()
@task
def in_asyncio(customer):
    return asyncio.run(asyncio.to_thread(helper.call, customer))
@task
def in_thread(customer):
    results = []
    thread = threading.Thread(target=lambda: results.append(helper.call(customer)))
    thread.start()
    thread.join()
    return results[0]
"""
HELPER = (
    "import time\nclass Api: key = None\ndef call(customer):\n    {0} = customer\n    time.sleep(0.1)\n    return {0}\n"
)


@full
def test_unsafe_edit_of_a_helper_that_runs_in_another_thread_is_found(scene):
    names = "in_executor", "in_asyncio", "in_thread"
    (scene.folder / "helper.py").write_text(HELPER.format("key"))
    with pod(scene, source=SOURCE + IN_THREAD):
        for name in names:
            assert scene.run(name, 1) == 1  # so the executor has its thread before the examination
            run_until(scene, name, "examined")
    (scene.folder / "helper.py").write_text(HELPER.format("Api.key"))
    with pod(scene, source=SOURCE + IN_THREAD):
        for name in names:
            assert burst(scene, name, 40) == list(range(40))
            assert verdict(scene, name)["cause"] == "shares"


@full
def test_new_thread_local_client_ends_a_verdict_although_no_file_has_changed(scene):
    with pod(scene):
        for name in "use_client", "notify":
            run_until(scene, name, "examined")
    with pod(scene, environ={"CLIENT": "yes"}):
        assert set(run_until(scene, "use_client", "lacks_context")) == {"connected"}
        run_until(scene, "notify", "examined")
    with pod(scene, environ={"CLIENT": "yes"}) as worker:
        assert scene.run("notify", 1) == worker.pid
        assert set(burst(scene, "use_client")) == {"connected"}


@full
def test_lazy_set_up_runs_once_although_a_rare_name_has_done_it_in_the_children(scene):
    with pod(scene, "-c", "2", environ={"FETCH_SECONDS": "2"}):
        assert burst(scene, "refund", 2) == [5, 5]
        assert set(run_until(scene, "charge", "examined", count=60) + burst(scene, "charge")) == {5}


@full
@pytest.mark.parametrize(("flags", "seconds"), [(["-c", "4"], "0.3"), ([], "2")])
def test_lazy_set_up_runs_once_at_a_promotion_and_at_a_restart(scene, flags, seconds):
    environ = {"FETCH_SECONDS": seconds}
    with pod(scene, *flags, environ=environ):
        for name in "charge", "refund":
            assert set(run_until(scene, name, "examined", count=60)) == {5}
    ids = [each for _ in range(20) for name in ("refund", "charge") for each in backlog(scene, name, 1)]
    with pod(scene, *flags, environ=environ):
        assert set(map(scene.outcome, ids)) == {5}
        assert not isolation_of(scene)["children"]
