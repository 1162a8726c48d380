"""In a project that was written for prefork, task names start in children, and earn their green threads."""

import pytest
from greenworker.isolation.placement.profiles import EXAMINED_RUNS

from greenworker.base.resources import cpu_count
from tests.support import speed
from tests.support.execution.billing import CHANGING_LINE, SOURCE, billing, burst, run_until, verdict
from tests.support.execution.isolation import isolation_of, pids
from tests.support.polling import wait_until

full = pytest.mark.full


@pytest.fixture(scope="module")
def scene(open_module_scene):
    scene = open_module_scene("redis", results="redis")
    with billing(scene) as worker:
        scene.workers.append(worker)
        yield scene


@pytest.fixture
def own_scene(open_scene):
    return open_scene("redis", results="redis")


@pytest.mark.parametrize("name", ["notify", "ping"])
def test_name_that_waits_or_is_short_goes_green_once_it_is_busy(scene, name):
    (worker,) = scene.workers
    assert worker.pid not in [scene.run(name, number) for number in range(7)]
    assert verdict(scene, name)["cause"] == "new"
    run_until(scene, name, "examined")
    assert set(burst(scene, name)) == {worker.pid}
    worker.wait_for_line(rf"Task tests.{name} goes green: no shared state was found in \d runs")


def test_name_that_shares_state_is_barred_without_one_wrong_run(scene):
    results = run_until(scene, "bill", "shares")
    assert results == [f"key {number % 20}" for number in range(len(results))]
    assert "client.key at" in verdict(scene, "bill")["reason"]


@full
@pytest.mark.parametrize("name", ["wait_under_lock", "wait_under_rlock"])
def test_name_whose_green_runs_would_take_turns_is_barred(scene, name):
    run_until(scene, name, "shares")
    assert "billing.locks." in verdict(scene, name)["reason"]


def test_name_that_computes_stays(scene):
    assert scene.workers[0].pid not in run_until(scene, "report", "computes")


@full
def test_retries_for_one_customer_keep_no_name_in_children(scene):
    run_until(scene, "sync", "examined", priority=3)
    assert set(burst(scene, "sync", 60, priority=6)) == {scene.workers[0].pid}


def test_reader_of_a_global_stays_with_the_task_that_refreshes_it(scene):
    assert scene.workers[0].pid not in [pid for _, pid in burst(scene, "convert", 60)]
    assert "tests.refresh_rates changes billing.rates" in verdict(scene, "convert")["reason"]


@full
def test_chunks_do_not_take_a_barred_task_to_the_worker(scene):
    signature = {"task": "tests.bill"}
    ids = [scene.call("celery.starmap", signature, [[number]]).id for number in range(30)]
    assert [scene.outcome(each) for each in ids] == [[f"key {number}"] for number in range(30)]


@full
@pytest.mark.parametrize(("name", "count"), [("wait_for_subtask", 40), ("poll_subtask", 2 * cpu_count())])
def test_tasks_that_fill_all_children_still_get_their_subtasks(own_scene, name, count):
    with billing(own_scene):
        assert burst(own_scene, name, count) == list(range(1, count + 1))


@full
def test_processes_are_those_of_prefork_until_a_name_goes_green_and_then_exit(own_scene):
    hasty = "from greenworker.isolation.children import pool\npool.IDLE_TIMEOUT = 2\n"
    with billing(own_scene, source=SOURCE + hasty) as worker:
        if len(pids(own_scene, "process_init")) < cpu_count():
            speed.miss("the children were too slow to start with the worker")
        assert worker.pid in pids(own_scene, "process_init"), "before any traffic"
        run_until(own_scene, "notify", "examined")
        indexes = {line["pid"]: line["index"] for line in own_scene.journal.lines()}
        assert indexes.pop(worker.pid) == cpu_count()
        assert set(indexes.values()) <= set(range(cpu_count()))
        wait_until(lambda: not isolation_of(own_scene)["children"], 30, "the children to exit")


@full
def test_no_name_goes_green_if_the_project_has_nothing_for_the_workers_index(own_scene):
    source = SOURCE.replace(
        "    local.pid =", "    local.port = [8000, 8001][billiard.current_process().index]\n    local.pid ="
    )
    with billing(own_scene, "-c", "2", source=source):
        assert set(run_until(own_scene, "notify", "unknown_index")) == set(pids(own_scene, "process_init"))


@full
def test_worker_does_not_load_another_copy_of_a_model(own_scene):
    with billing(own_scene, "-c", "2", environ={"MODEL_MIB": "120"}):
        run_until(own_scene, "notify", "large")
        assert len(pids(own_scene, "process_init")) == 2


@full
@pytest.mark.parametrize(
    ("slow_step", "children"), [("unpatching.on_undo", 3), ("signals.worker_process_init.connect", 1)]
)
def test_children_start_with_the_worker_unless_each_takes_long(own_scene, slow_step, children):
    """Undoing the patches takes a large project a second, but only before its first child."""
    source = f"{SOURCE}\nfrom greenworker.green import unpatching\n@{slow_step}\ndef slow(**_): time.sleep(1.1)\n"
    with billing(own_scene, "-c", "3", source=source):
        assert len(isolation_of(own_scene)["children"]) == children


@full
def test_children_stay_within_the_memory_budget(own_scene):
    with billing(own_scene, "-c", "8", environ={"MODEL_MIB": "120"}, worker={"memory_budget": "500MiB"}) as worker:
        assert len(set(burst(own_scene, "notify", 60))) in (2, 3)
        worker.wait_for_line("The memory budget of 500 MiB has room for")


@full
def test_state_that_an_outage_has_hidden_is_found_later_and_a_cure_in_the_caller_ends_the_bar(own_scene):
    hasty = "from greenworker.isolation.placement import profiles\nprofiles.FIRST_REPEAT = 1\n"
    source = SOURCE.replace(CHANGING_LINE, "os.path.exists('recovered') and bill.run(customer)")
    with billing(own_scene, source=source + hasty):
        run_until(own_scene, "notify", "examined")
        (own_scene.folder / "recovered").touch()
        run_until(own_scene, "notify", "shares")
    with billing(own_scene, source=source):
        assert verdict(own_scene, "notify")["cause"] == "shares"
    with billing(own_scene):
        run_until(own_scene, "notify", "examined")


@full
def test_green_name_is_examined_although_another_always_takes_a_child_just_before(own_scene):
    with billing(own_scene, "-c", "4", **{"task tests.notify": {"begins_green": "yes"}}) as worker:

        def run_both():
            for each in [own_scene.call("bill", 1), own_scene.call("notify", 1)]:
                each.get(timeout=20)
            return "notify stays green: no shared state was found" in worker.output

        assert any(run_both() for _ in range(30))


@full
def test_new_worker_asks_its_neighbor(own_scene):
    with billing(own_scene) as first:
        run_until(own_scene, "notify", "examined")
        run_until(own_scene, "bill", "shares")
        elsewhere = {"state_directory": own_scene.folder / "elsewhere"}
        with billing(own_scene, "-n", "second@lab", name="second", worker=elsewhere) as second:
            second.wait_for_line(r"Task tests.notify goes green: .* \((learned from |stored on the broker)")
            first.stop()
            assert burst(own_scene, "notify").count(second.pid) >= 20 - EXAMINED_RUNS
            assert verdict(own_scene, "bill")["place"] == "barred"


@full
def test_name_that_begins_green_keeps_the_way_back_and_a_place_can_be_cleared(own_scene):
    with billing(own_scene, **{"task tests.*": {"begins_green": "yes"}}) as worker:
        assert own_scene.run("notify", 1) == worker.pid
        run_until(own_scene, "bill", "shares")
        places = "\n  ".join(row["expression"] for row in isolation_of(own_scene)["shared_state"])
    with billing(own_scene, worker={"shared_places": places}):
        run_until(own_scene, "bill", "examined")


@full
def test_examination_is_outside_the_time_limits_and_the_figures(own_scene):
    slow = """
import contextlib
from greenworker.worker.child import ChildWorker
pause = ChildWorker._pause
@contextlib.contextmanager
def long_pause(self):
    with pause(self):
        note(event="pause", pid=os.getpid())
        threading.Event().wait(2.5)
        yield
ChildWorker._pause = long_pause
"""
    with billing(own_scene, "-c", "1", source=SOURCE + slow):
        assert len(set(burst(own_scene, "notify", 3, soft_time_limit=2, time_limit=2.2))) == 1
        assert pids(own_scene, "pause")
        assert isolation_of(own_scene)["wait_seconds"]["tests.notify"] < 2
        assert "TimeLimit" in repr(burst(own_scene, "notify", 1, time_limit=0.05))


@full
def test_following_calls_is_outside_the_time_limits(own_scene):
    slow = """
from greenworker.sharing.comparison import Comparison
on_function = Comparison.on_function
def slow_on_function(self, frame):
    if frame.f_code.co_name == "notify":
        note(event="followed", pid=os.getpid())
        deadline = time.thread_time() + 0.9
        while time.thread_time() < deadline:
            pass
    on_function(self, frame)
Comparison.on_function = slow_on_function

@app.task(name="tests.spin")
def spin(number):
    while True:
        pass
"""
    with billing(own_scene, "-c", "1", source=SOURCE + slow):
        assert "TimeLimit" not in repr(burst(own_scene, "notify", 3, soft_time_limit=0.8, time_limit=0.9))
        assert pids(own_scene, "followed")
        assert "TimeLimit" in repr(burst(own_scene, "spin", 1, time_limit=0.2))


@full
@pytest.mark.parametrize("failure", ["raise OSError('the port is taken')", "raise SystemExit(1)"])
@pytest.mark.parametrize("is_remembered", [False, True], ids=["new", "remembered"])
def test_names_stay_in_children_if_the_workers_own_init_fails(own_scene, failure, is_remembered):
    if is_remembered:
        with billing(own_scene):
            run_until(own_scene, "notify", "examined")
    failing = "import os\nfrom celery import signals\nworker = os.getpid()\n@signals.worker_process_init.connect\n"
    failing += f"def fail(**_):\n    if os.getpid() == worker: {failure}\n"
    (own_scene.folder / "failing.py").write_text(failing)
    with billing(own_scene, "-I", "failing") as worker:
        assert verdict(own_scene, "notify")["cause"] == "init_failed"
        assert set(burst(own_scene, "notify", 40)) <= set(pids(own_scene, "process_init")) - {worker.pid}
        worker.wait_for_line("worker_process_init has raised .* stay in child processes")


@full
def test_only_names_that_use_a_thread_local_client_stay_in_children(own_scene):
    with billing(own_scene, environ={"CLIENT": "yes"}) as worker:
        assert set(run_until(own_scene, "use_client", "lacks_context")) == {"connected"}
        assert "billing.local.connection" in verdict(own_scene, "use_client")["reason"]
        run_until(own_scene, "notify", "examined")
        assert own_scene.run("notify", 1) == worker.pid


@full
def test_name_that_uses_trio_is_barred_without_losing_a_task(own_scene):
    with billing(own_scene):
        assert set(run_until(own_scene, "use_trio", "needs_process")) == {"slept"}


@full
def test_name_that_only_imports_trio_goes_green(own_scene):
    with billing(own_scene):
        assert set(run_until(own_scene, "import_trio", "examined")) == {"trio"}


@full
def test_name_whose_green_runs_all_fail_is_barred_for_later_workers_too(own_scene):
    with billing(own_scene):
        results = run_until(own_scene, "need_main_thread", "needs_process")
    assert 3 <= sum(isinstance(each, Exception) for each in results) <= 3 + cpu_count()
    with billing(own_scene, worker={"state_directory": own_scene.folder / "empty"}):
        assert set(burst(own_scene, "need_main_thread", 40)) == {None}


@full
def test_threads_that_examined_runs_have_left_finish_their_work(own_scene):
    with billing(own_scene):
        count = len(run_until(own_scene, "send_later", "examined"))
        wait_until(lambda: len(pids(own_scene, "sent")) == count, 30, "all threads to finish")


@full
def test_rare_task_does_not_wait_for_long_ones(own_scene, tmp_path):
    with billing(own_scene):
        ids = own_scene.send("export", str(tmp_path / "gate"), count=cpu_count() + 3)
        own_scene.wait_notes(cpu_count(), *ids, timeout=60)
        own_scene.run("ping", 1)
        assert len(own_scene.notes(*ids)) == cpu_count()
        (tmp_path / "gate").touch()


@full
def test_one_large_task_leaves_a_child_for_the_others(own_scene, tmp_path):
    with billing(own_scene, "-c", "2", worker={"memory_budget": "384MiB"}) as worker:
        ids = own_scene.send("export", str(tmp_path / "gate"), 290)
        own_scene.wait_notes(1, *ids, timeout=60)
        wait_until(lambda: burst(own_scene, "notify", 2) and "The memory budget of 384 MiB" in worker.output, 60)
        assert isolation_of(own_scene)["max_children"] == min(2, cpu_count())
        (tmp_path / "gate").touch()


@full
def test_long_tasks_leave_the_examining_child_to_the_name_that_it_examines(own_scene, tmp_path):
    with billing(own_scene):
        examiners = set()
        ids = []
        for _ in range(30):
            pid = own_scene.run("notify", 1)
            if verdict(own_scene, "notify")["cause"] == "examined":
                break
            if isolation_of(own_scene)["watched_runs"].get("tests.notify"):
                examiners.add(pid)
                ids += own_scene.send("export", str(tmp_path / "gate"))
                own_scene.wait_notes(min(len(ids), cpu_count()), *ids, timeout=60)
        assert verdict(own_scene, "notify")["cause"] == "examined"
        assert len(examiners) == 1
        assert examiners.isdisjoint(note["pid"] for note in own_scene.notes(*ids[:1]))
        (tmp_path / "gate").touch()


@full
@pytest.mark.parametrize(("environ", "kept"), [({}, 1), ({"METRICS": "yes"}, 8)], ids=["plain", "metrics ports"])
def test_periodic_task_keeps_one_fresh_child_on_eight_cores(own_scene, environ, kept):
    hasty = "from greenworker.isolation.children import pool\npool.IDLE_TIMEOUT = 3\n"
    eight_cores = "os.sched_getaffinity = lambda pid: set(range(8))\n"
    with billing(own_scene, source=SOURCE + hasty + eight_cores, environ=environ) as worker:
        assert len(set(run_until(own_scene, "notify", "examined", count=60)) - {worker.pid}) >= 8
        wait_until(lambda: own_scene.run("report", 1) and len(isolation_of(own_scene)["children"]) == kept, 60)
        if kept == 1:
            assert not own_scene.run("has_examined")
