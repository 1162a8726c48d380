"""What the examination finds in the children of a prefork project, and which tasks the doctor proposes for green."""

import re

import pytest

from tests.support.execution.advice import facts_of, proposal, report, sections_of
from tests.support.execution.billing import SOURCE, billing, burst, examine
from tests.support.execution.isolation import isolation_of, pids
from tests.support.polling import wait_until

full = pytest.mark.full
GREEN = {"isolation": "green"}
FORKS = "a run has forked or used multiprocessing"
# A task, and what the doctor says against green threads
FINDINGS = {
    "bill": r"client\.key",
    "bill_in_executor": r"client\.key",
    "bill_in_asyncio": r"client\.key",
    "bill_in_thread": r"client\.key",
    "wait_under_lock": r"billing\.locks\.plain",
    "wait_under_rlock": r"billing\.locks\.reentrant",
    "alarm": r"alarm\(\)",
    "alarm_in_library": r"setitimer\(\)",
    "fork": FORKS,
    "hidden_pool": FORKS,
    "rare_pool": "its code uses multiprocessing.Pool",
    "open_terminal": "a run has opened a pseudo-terminal",
    "use_client": "it uses billing.local.connection, which is set at startup",
    "convert": "tests.refresh_rates changes billing.rates, which tests.convert uses",
    "use_trio": "it uses trio",
}
HARMLESS = ("notify", "sync", "run_programs", "import_trio", "charge")


@pytest.fixture(scope="module")
def scene(open_module_scene):
    scene = open_module_scene("redis", results="redis")
    with billing(scene, "-c", "4", "-l", "INFO", environ={"CLIENT": "yes"}) as worker:
        scene.workers.append(worker)
        yield scene


@pytest.fixture(scope="module")
def advice(scene):
    """The doctor's report and its proposed sections, once all these tasks have been busy."""
    for name in *FINDINGS, *HARMLESS:
        examine(scene, name)
    for name in "report", "always_warns":
        burst(scene, name)
    return report(scene), sections_of(proposal(scene))


@pytest.fixture
def own_scene(open_scene):
    return open_scene("redis", results="redis")


@pytest.mark.parametrize("name", FINDINGS)
def test_doctor_names_what_speaks_against_green_threads_and_does_not_propose_them(advice, name):
    found, sections = advice
    task = f"tests.{name}"
    texts = [each["text"] for each in found["findings"] if each["text"].startswith(f"{task} ")]
    assert any(re.search(FINDINGS[name], text) for text in texts), texts
    assert found["tasks"][task]["suits"] == "process"
    assert sections.get(f"task {task}") != GREEN


@pytest.mark.parametrize("name", HARMLESS)
def test_harmless_habits_are_no_obstacle(advice, name):
    task = advice[0]["tasks"][f"tests.{name}"]
    assert (task["is_examined"], task["shares"], task["obstacles"]) == (True, {}, [])


def test_task_that_waits_is_proposed_with_the_concurrency_and_the_children(advice):
    _, sections = advice
    assert sections["task tests.notify"] == GREEN
    assert sections["worker"].items() >= {"concurrency": "auto", "min_concurrency": "4", "children": "4"}.items()


def test_task_that_computes_is_not_proposed(advice):
    found, sections = advice
    assert found["tasks"]["tests.report"]["behavior"] == "CPU-bound"
    assert "task tests.report" not in sections


def test_runs_that_catch_an_error_do_not_pass_the_examination(advice):
    found, sections = advice
    assert not found["tasks"]["tests.always_warns"]["is_examined"]
    assert "task tests.always_warns" not in sections


@pytest.mark.usefixtures("advice")
def test_the_advice_moves_nothing_and_a_finding_in_a_child_is_no_warning(scene):
    (worker,) = scene.workers
    assert set(burst(scene, "notify")) <= set(isolation_of(scene)["children"])
    assert burst(scene, "bill") == [f"key {number}" for number in range(20)]
    assert "INFO" in worker.wait_for_line(r"Task tests\.bill .*client\.key.*To run it in green threads")


@full
def test_a_task_whose_child_has_opened_a_gpu_is_not_proposed(own_scene):
    device = own_scene.folder / "gpu0"
    fake_gpu = (
        f"from greenworker.execution.isolation.advice import obstacles\nobstacles.GPU_DEVICES = ({str(device)!r},)\n"
    )
    with billing(own_scene, source=SOURCE + fake_gpu, environ={"GPU": str(device)}):
        examine(own_scene, "notify")
        assert facts_of(own_scene, "tests.notify")["obstacles"] == [f"its child has opened a GPU ({device})"]
        assert "task tests.notify" not in sections_of(proposal(own_scene))


@full
def test_a_task_is_proposed_once_its_shared_place_is_cleared(own_scene):
    with billing(own_scene):
        examine(own_scene, "bill")
        places = "\n  ".join(row["expression"] for row in isolation_of(own_scene)["shared_state"])
    with billing(own_scene, worker={"shared_places": places}):
        examine(own_scene, "bill")
        assert sections_of(proposal(own_scene))["task tests.bill"] == GREEN


@full
def test_the_start_warns_if_a_global_is_refreshed_in_another_process_than_its_readers(own_scene):
    with billing(own_scene, **{"task tests.convert": GREEN}) as worker:
        worker.wait_for_line(
            "refresh_rates changes billing.rates, which tests.convert uses. Only one of them runs green"
        )


@full
def test_threads_that_examined_runs_have_left_finish_their_work(scene):
    count = len(examine(scene, "send_later"))
    wait_until(lambda: len(pids(scene, "sent")) == count, 30, "all threads to finish")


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
        assert sum(facts_of(own_scene, "tests.notify")["typical_run"]) < 2
        assert "TimeLimit" in repr(burst(own_scene, "notify", 1, time_limit=0.05))


@full
def test_following_calls_is_outside_the_time_limits(own_scene):
    slow = """
from greenworker.watch.shared_state.comparison import Comparison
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
