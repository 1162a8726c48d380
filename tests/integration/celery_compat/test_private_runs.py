"""What prefork has once per process is private to a green run: its writes on ``self``, its log handlers and streams."""

import itertools
from contextlib import contextmanager

import psycopg
import pytest

from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.celery_compat.project_state import TIMEOUT, Project, open_client
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.tiers import quick_only
from tests.support.worker import Worker

pytestmark = pytest.mark.environment("flags")

MODULES = ["project", "connections", "exits", "lazy_log", "sessions", "threads"]
GREEN = "--thread-safe -c 3"
WORKERS = [
    GREEN,
    "--thread-safe -c 1000 --children 3",
    "--isolation process -c 3",
    "-P eventlet --thread-safe -c 3",
    "prefork",
]
batches = itertools.count()


@pytest.fixture(scope="module", params=quick_only(WORKERS, GREEN))
def flags(request):
    return request.param


@pytest.fixture(scope="module")
def database(postgresql_session):
    with psycopg.connect(postgresql_session.url(), autocommit=True) as connection:
        connection.execute("CREATE TABLE private_rows (name text)")
        yield connection
        connection.execute("DROP TABLE private_rows")


@pytest.fixture(scope="module")
def open_project(database, postgresql_session, tmp_path_factory):
    @contextmanager
    def opened(url, flags, **settings):
        folder = tmp_path_factory.mktemp("project")
        for module in MODULES:
            (folder / f"{module}.py").write_text(load_program(f"private_runs/{module}"))
        environ = {"BROKER": url, "DATABASE": postgresql_session.url(), "MODULES": " ".join(MODULES)}
        if flags == "prefork":
            worker = CeleryWorker(folder, "project", environ, ["-c", "3"], pool="prefork")
        else:
            arguments = ["-l", "INFO", *flags.split()]
            worker = Worker(folder, app="project", ini={"worker": settings}, environ=environ, arguments=arguments)
        with open_client(url) as client, worker:
            yield Project(client, folder, worker)
            assert "while another running task" not in worker.output

    return opened


@pytest.fixture(scope="module")
def project(open_project, flags, redis_module_url):
    with open_project(redis_module_url, flags) as project:
        yield project


def overlap(project, task, *args, count=3):
    """Run tasks that wait for each other, and return their results by name. ``task`` may have a field for a number."""
    batch = next(batches)
    names = [f"job-{batch}-{number}" for number in range(count)]
    results = {
        name: project.client.send_task(task.format(number), [name, names, *args]) for number, name in enumerate(names)
    }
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


def test_a_session_that_a_signal_receiver_has_cleared_is_not_shared(project):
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
    elif "-c 1000" in flags:  # a task may start before an earlier one has left its slot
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


@pytest.mark.parametrize("task", ["inserts", "inserts_on_retry"])
def test_a_rollback_loses_no_row_of_another_run(project, database, task):
    for _ in range(2):
        names = list(overlap(project, task))
        rows = database.execute("SELECT name FROM private_rows WHERE name = ANY(%s) ORDER BY name", [names])
        assert [name for (name,) in rows] == names[1:]


def test_sessions_that_are_left_do_not_exhaust_the_pool(project):
    overlap(project, "leaves_transaction")
    wait_until(lambda: project.run("checked_out") <= 1, TIMEOUT, "at most one connection, as in a prefork child")


def test_a_client_that_may_be_reset_is_handed_on_to_one_run_at_a_time(project, flags):
    rounds = [set(overlap(project, "reconnects").values()) for _ in range(4)]
    assert all(len(clients) == 3 for clients in rounds)
    assert len(set().union(*rounds)) <= (3 if "-c 3" in flags else 11)


@pytest.mark.parametrize("error", ["SystemExit", "KeyboardInterrupt", pytest.param("LookupError", id="hook")])
def test_an_exit_leaves_no_tenant_behind(project, error):
    project.client.send_task("exits", [error, error]).get(TIMEOUT, propagate=False)
    for name in "first", "second":
        assert error not in project.run("reads_tenant", name, [])
    for tenants in overlap(project, "reads_tenant").values():
        assert error not in tenants


@pytest.mark.full
def test_a_slot_starts_afresh_after_max_tasks_per_child(open_project, redis_url):
    with open_project(redis_url, "-c 1 --isolation green --max-tasks-per-child 2") as project:
        clients = [project.run("keeps_client", "alone", [])[0] for _ in range(4)]
    assert clients[0] == clients[1] != clients[2] == clients[3]


def test_every_way_of_handing_work_to_a_thread_carries_the_run(project):
    assert not {way for ways in overlap(project, "hands_over").values() for way in ways}


def test_a_long_run_that_has_set_up_a_handler_holds_back_no_lines(project):
    long_run = project.client.send_task("journals", ["long", ["released"]])
    project.wait_for("long-journaled")
    project.run("journals", "short", [])
    lines = (project.folder / "journal.log").read_text().split()
    (project.folder / "released").touch()
    long_run.get(TIMEOUT)
    assert lines == ["long", "short"]


def test_a_handler_for_one_job_gets_no_records_of_a_task_that_has_none(project):
    names = ["logs_to_file", "logs_without_file"]
    for result in [project.client.send_task(name, [name, names]) for name in names]:
        result.get(TIMEOUT)
    assert "has no file" not in (project.folder / "logs_to_file.log").read_text()


@pytest.mark.parametrize(
    ("driver", "keep_context"), quick_only([("psycopg2", ""), ("psycopg", ""), ("psycopg2", "yes")], ("psycopg2", ""))
)
def test_only_the_baseline_keeps_connections_by_default(open_project, redis_url, database, driver, keep_context):
    settings = {"keep_context": keep_context} if keep_context else {}
    with open_project(redis_url, "--thread-safe -c 100 --children 2", **settings) as project:
        label, *_ = overlap(project, "keeps_connection_{}", driver, count=6)
        rounds = [set(overlap(project, "closes_connection_{}", driver, count=6).values()) for _ in range(4)]
        assert len(set().union(*rounds)) < 2 + 4 * 4, "further slots keep other clients"

        def count():
            return database.execute("SELECT FROM pg_stat_activity WHERE application_name = %s", [label]).rowcount

        if keep_context:
            assert count() > 2
        else:
            wait_until(lambda: count() == 2, TIMEOUT, "two open connections", lambda: str(count()))


def test_handlers_that_runs_never_remove_get_no_records_of_each_other_meanwhile(project):
    for name, text in overlap(project, "leaves_handler").items():
        assert text == f"{name}\n"
