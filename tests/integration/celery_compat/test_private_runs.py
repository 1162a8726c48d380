"""What prefork has once per process is private to a green run: its writes on ``self``, its log handlers and streams."""

import itertools

import pytest

from tests.integration.celery_compat.test_project_state import TIMEOUT, Project, open_client
from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.tiers import quick_only
from tests.support.worker import Worker

pytestmark = pytest.mark.environment("flags")

SOURCE = load_program("private_runs/project")
WORKERS = ["-c 3", "--min-concurrency 3", "--isolation process -c 3", "-P eventlet -c 3", "prefork"]
batches = itertools.count()


@pytest.fixture(scope="module", params=quick_only(WORKERS, "-c 3"))
def flags(request):
    return request.param


@pytest.fixture(scope="module")
def project(flags, redis_module_url, tmp_path_factory):
    folder = tmp_path_factory.mktemp("project")
    (folder / "project.py").write_text(SOURCE)
    environ = {"BROKER": redis_module_url}
    if flags == "prefork":
        worker = CeleryWorker(folder, "project", environ, ["-c", "3"], pool="prefork")
    else:
        worker = Worker(folder, app="project", environ=environ, arguments=["-l", "INFO", *flags.split()])
    with open_client(redis_module_url) as client, worker:
        yield Project(client, folder, worker)
        assert "concurrent runs overwrite" not in worker.output


def overlap(project, task, count=3):
    """Run tasks that wait for each other, and return their results by name."""
    batch = next(batches)
    names = [f"job-{batch}-{number}" for number in range(count)]
    results = {name: project.client.send_task(task, [name, names]) for name in names}
    return {name: result.get(TIMEOUT) for name, result in results.items()}


def wait_for_text(path, is_right):
    wait_until(lambda: path.exists() and is_right(path.read_text()), TIMEOUT, f"the text of {path}", path.read_text)


def test_a_run_reads_its_own_write_in_threads_and_coroutines(project):
    for _ in range(2):
        for name, seen in overlap(project, "remembers").items():
            assert seen == [name, name, name, name, "nobody", "nobody"]


def test_a_hook_reads_its_own_runs_write(project):
    for name in overlap(project, "has_hook"):
        wait_for_text(project.folder / f"{name}-hook", name.__eq__)


def test_each_attempt_reads_its_own_write(project):
    for name, attempt in overlap(project, "retries").items():
        assert attempt == [name, 1]


def test_a_client_cached_on_self_is_built_once_per_process(project):
    clients = {client for _ in range(2) for client in overlap(project, "caches").values()}
    assert len(clients) == len({client.partition("-")[0] for client in clients})


def test_a_session_that_runs_clear_is_not_shared(project):
    (name,) = overlap(project, "has_session", count=1)
    project.wait_for(f"{name}-closed")
    sessions = overlap(project, "has_session")
    assert None not in sessions.values()
    assert len(set(sessions.values())) == 3


def test_context_lasts_as_in_the_pool_that_is_replaced(project, flags):
    seen = [pair for _ in range(4) for pair in overlap(project, "keeps_client").values()]
    assert all(in_variable == in_local for in_variable, in_local in seen)
    clients = {client for client, _ in seen}
    if "eventlet" in flags:
        assert len(clients) == 12
    elif "min-concurrency" in flags:  # a task may start before an earlier one has left its slot
        assert len(clients) <= 6
    else:
        assert len(clients) == 3


def test_a_handler_for_one_job_gets_only_its_records(project):
    for name in overlap(project, "logs_to_file"):
        assert (project.folder / f"{name}.log").read_text() == f"{name} begins\n{name} in a thread\n"


def test_a_handler_that_is_set_up_lazily_gets_every_record_once(project):
    names = [name for _ in range(2) for name in overlap(project, "logs_lazily")]
    wait_for_text(project.folder / "audit.log", lambda text: sorted(text.split()) == sorted(names))


def test_redirected_streams_get_only_their_runs_output(project):
    before = project.run("stream_types")
    for name, captured in overlap(project, "captures").items():
        assert captured == [f"{name}\nboth\n", f"{name} error\n", "both\n"]
    assert project.run("stream_types") == before
