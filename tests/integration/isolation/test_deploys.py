"""Verdicts across restarts and deploys of a prefork project, whose workers have no flags and keep no files."""

import itertools
import py_compile
import threading
from collections import Counter
from contextlib import contextmanager

import pytest
from greenworker.isolation.placement.profiles import EXAMINED_RUNS

from greenworker import __version__
from tests.support.execution.billing import CHANGING_LINE, SOURCE, billing, burst, run_until, verdict
from tests.support.execution.isolation import isolation_of
from tests.support.polling import wait_until
from tests.support.programs import load_program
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
        places = list(map(scene.outcome, ids))
        assert places.count(worker.pid) >= len(ids) - EXAMINED_RUNS
        assert len(isolation_of(scene)["children"]) <= 1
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
        assert burst(scene, "notify").count(rolled_back.pid) >= 20 - EXAMINED_RUNS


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
        assert len(isolation_of(scene)["children"]) <= 1


HABITS = SOURCE + load_program("isolation/billing_habits")


def count_wrong(results):
    return sum(result != number for number, result in enumerate(results))


@full
@pytest.mark.parametrize("name", ["send_with_global_client", "send_with_chosen_client"])
def test_setting_that_selects_another_client_ends_a_verdict_before_any_green_run(scene, name):
    with pod(scene, source=HABITS):
        run_until(scene, name, "examined")
    with pod(scene, source=HABITS, environ={"HOSTNAME": "pod-2"}) as worker:
        assert verdict(scene, name)["cause"] == "examined"
        assert "has changed" not in worker.output
    ids = backlog(scene, name, 60)
    with pod(scene, source=HABITS, environ={"LEGACY": "yes"}):
        assert count_wrong(map(scene.outcome, ids)) == 0
        assert verdict(scene, name)["cause"] == "shares"


@full
def test_setting_that_only_a_method_reads_is_examined_after_each_start(scene):
    with pod(scene, source=HABITS):
        run_until(scene, "send_with_routed_client", "examined")
    with pod(scene, source=HABITS, environ={"LEGACY": "yes"}):
        run_until(scene, "send_with_routed_client", "shares")
        assert count_wrong(burst(scene, "send_with_routed_client")) == 0


@full
def test_lazy_set_up_runs_once_although_the_first_tasks_return_early(scene):
    with pod(scene, source=HABITS):
        run_until(scene, "charge_if_due", "examined", count=60)
    early = scene.send("charge_if_due", None, count=4)
    ids = backlog(scene, "charge_if_due", 60)
    with pod(scene, "-c", "20", source=HABITS):
        assert set(map(scene.outcome, early)) == {None}
        assert set(map(scene.outcome, ids)) == {5}


@full
@pytest.mark.parametrize("name", ["export_directly", "export_by_kind"])
def test_bar_from_a_rare_branch_outlasts_a_new_log_line(scene, name):
    with pod(scene, source=HABITS):
        for number in range(-20, 0):
            scene.run(name, number)
        assert verdict(scene, name)["cause"] == "shares"
    with pod(scene, source=HABITS.replace("# a later version logs here", "print('exporting')")) as worker:
        assert verdict(scene, name)["cause"] == "shares"
        burst(scene, name, 40)
        rare = range(-30, 0)
        assert list(map(scene.outcome, scene.send_each(name, [[each] for each in rare]))) == list(rare)
        assert "goes green" not in worker.output


@full
def test_bar_ends_when_the_task_no_longer_calls_the_helper(scene):
    with pod(scene, source=HABITS):
        for number in range(-20, 0):
            scene.run("export_directly", number)
        assert verdict(scene, "export_directly")["cause"] == "shares"
    with pod(scene, source=HABITS.replace("exporter.export_for(customer)", "Client().post(customer)")):
        run_until(scene, "export_directly", "examined")


@full
@pytest.mark.parametrize("kind", ["editable", "without sources"])
def test_edit_of_a_library_that_the_task_imports_is_noticed(scene, kind):
    def install(text):
        source = scene.folder / "checkout/late_library.py"
        source.parent.mkdir(exist_ok=True)
        source.write_text(text)
        if kind == "without sources":
            py_compile.compile(source, scene.folder / "late_library.pyc")
            source.unlink()

    install(HELPER.format("key"))
    for _ in range(2):
        with pod(scene, source=HABITS):
            run_until(scene, "use_late_library", "examined")
    install(HELPER.format("Api.key"))
    with pod(scene, source=HABITS):
        assert count_wrong(burst(scene, "use_late_library", 40)) == 0
        assert verdict(scene, "use_late_library")["cause"] == "shares"
    install(HELPER.format("own_key"))
    with pod(scene, source=HABITS):
        run_until(scene, "use_late_library", "examined")


@full
def test_thread_safe_names_all_start_at_once(scene):
    names = [f"slow{number}" for number in range(20)]
    with pod(scene, "--thread-safe", "-c", "100", source=HABITS):
        ids = [each for name in names for each in scene.send(name, expires=5)]
        wait_until(lambda: len(scene.ids("start")) == len(names), 20, "20 starts", scene.journal.lines)
        (scene.folder / "go on").touch()
        assert set(map(scene.outcome, ids)) == {None}


@full
def test_verdicts_of_0_10_survive_the_upgrade_and_the_rollback(scene, tmp_path):
    old = {"PYTHONPATH": ":".join(map(str, (released("0.10.0", tmp_path), scene.folder, REPOSITORY)))}
    with pod(scene, environ=old):
        run_until(scene, "notify", "examined")
        run_until(scene, "bill", "shares")
    for environ in {}, old, {}:
        with pod(scene, environ=environ) as worker:
            assert verdict(scene, "bill")["cause"] == "shares"
            assert scene.run("notify", 1) == worker.pid
            for _ in range(8):  # the new release examines it, and stores its own verdict
                burst(scene, "notify")
            assert worker.stop() == 0
        assert "Traceback" not in worker.output
