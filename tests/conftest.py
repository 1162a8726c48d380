"""Fixtures for all tests: private brokers and scenes. Also handles tests whose broker is not installed."""

from __future__ import annotations

import gc
import itertools
import os
import signal
from collections import Counter
from collections.abc import Generator, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

import hypothesis
import pytest

from tests.support.servers import rabbitmq as rabbitmq_support
from tests.support.servers import redis_server as redis_support
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.servers.redis_server import RedisServer
from tests.support.tiers import JOBS, apply_quick_cases

if TYPE_CHECKING:
    from tests.support.scene import OpenScene, Scene
    from tests.support.servers.postgres import Postgres

# Examples share two cores with real brokers, so a deadline would only measure the load from other processes.
hypothesis.settings.register_profile("quick", deadline=None, max_examples=25)
hypothesis.settings.register_profile("fuzz", deadline=None, max_examples=2_000)
hypothesis.settings.load_profile("quick")

# A shell ignores INT and QUIT in background jobs, and every worker that the tests start would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGQUIT, signal.SIG_DFL)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # ignored under nohup; unlike SIG_IGN, a handler is not inherited
    signal.signal(signal.SIGHUP, lambda *_: None)

MISSING_PREFIX = "not here: "  # prefix of the skip reason when a broker is missing
RABBITMQ = pytest.StashKey[RabbitMQ]()  # the shared one, once it has started

# The unit tests that start an interpreter for each case, and so are not in the fast tier
NOT_FAST = (
    *("cli/commands/test_config", "cli/test_output", "execution/test_coroutines", "green/", "pool/test_slots"),
    *("pool/test_throws", "scripts/", "settings/test_reference", "supervisor/test_supervisor", "testing/"),
    *("execution/watchdog/", "worker/process/test_signals"),
    *("app/test_types", "integrations/test_catalog"),  # these need more than the group test-fast
)

QUICK_ON_POSTGRESQL = ("_contract", "_store", "_stores")  # how the names of these files end

# Slow files whose tests share no worker, and so need not run in the same process
INDEPENDENT = (
    "tests/fault/",
    "/test_broker_pressure.py",
    "/test_fairness.py",
    "/test_fuzz.py",
    "/test_library_versions.py",
    "/test_limits_load.py",
    "/test_manual.py::test_examples_on_page_run",
    "/test_named_workers.py",
    "/test_preload.py",
    "/test_rolling_upgrade.py",
    "/test_side_queues.py",
    "/test_worker_load.py",
)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Freeze the collected tests: a GC pass over them stalls this process and any proxy running in it."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, Any, Any]:
    """Apply ``quick_cases`` while all cases of a test are known: the command line may select only one."""
    cases = yield
    if cases and isinstance(cases, list):
        apply_quick_cases(cases)
    return cases


@pytest.hookimpl(tryfirst=True)  # before pytest deselects by marker
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the slowest file first, mark the fast tier, and move eventlet integration and fault tests to the full tier.

    In the quick tier, ``test_worker_matrix`` and the unit tests cover eventlet. Likewise, most cases on PostgreSQL are
    left to the full tier: the quick one has those of its own folder, the contract and the stores.
    """
    for item in items:
        unit = item.nodeid.partition("tests/unit/")[2]
        server_fixtures = {"redis_session", "rabbitmq_session"} & {*getattr(item, "fixturenames", ())}
        needs_server = server_fixtures or item.get_closest_marker("server")
        if unit and not unit.startswith(NOT_FAST) and not needs_server and "[postgresql" not in unit:
            item.add_marker(pytest.mark.fast)
        pool = (
            item.callspec.params.get("pool")
            if isinstance(item, pytest.Function) and hasattr(item, "callspec")
            else None
        )
        if pool == "eventlet" and {"integration", "fault"} & {*item.path.parts} and "matrix" not in item.path.stem:
            item.add_marker(pytest.mark.full)
        if any(mark.name in JOBS for mark in item.iter_markers()):
            item.add_marker(pytest.mark.full)
        if _is_on_postgresql(item) and not item.path.stem.endswith(QUICK_ON_POSTGRESQL):
            item.add_marker(pytest.mark.full)
    items.sort(key=lambda item: "systemd" not in item.path.parts)


def _is_on_postgresql(item: pytest.Item) -> bool:
    is_a_case = "postgresql" in getattr(getattr(item, "callspec", None), "id", "").split("-")
    return is_a_case and bool({"integration", "fault"} & {*item.path.parts})


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """With ``--dist loadfile``, distribute the tests in ``INDEPENDENT`` over all processes."""
    if config.getoption("dist") != "loadfile":
        return None
    from xdist.scheduler import LoadFileScheduling

    class Scheduling(LoadFileScheduling):
        # xdist documents this method as the one to override. If it were renamed, the run would only be slower.
        def _split_scope(self, nodeid: str) -> str:
            if any(part in nodeid for part in INDEPENDENT):
                return nodeid
            return nodeid.partition("::")[0]

    return Scheduling(config, log)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print skipped brokers and the pool matrix. The data comes from reports, so that it also works under xdist."""
    skipped = [report.longrepr[2] for report in terminalreporter.stats.get("skipped", []) if report.longrepr]
    missing = Counter(reason.partition(MISSING_PREFIX)[2] for reason in skipped if MISSING_PREFIX in reason)
    for reason, count in missing.items():
        terminalreporter.write_line(f"{count} tests were skipped: {reason}", yellow=True)
    reports = [report for reports in terminalreporter.stats.values() for report in reports]
    cells = [value for report in reports for name, value in getattr(report, "user_properties", ()) if name == "matrix"]
    if cells:
        write_matrix(terminalreporter, {(pool, broker): outcome for pool, broker, outcome in cells})


def write_matrix(terminalreporter: pytest.TerminalReporter, cells: Mapping[tuple[str, str], str]) -> None:
    """Print a table of pools by brokers: which loop ran, or why none did."""
    brokers = sorted({broker for _, broker in cells})
    terminalreporter.write_line(f"{'pool':<10}" + "".join(f"{broker:<30}" for broker in brokers))
    for pool in dict.fromkeys(pool for pool, _ in sorted(cells)):
        row = "".join(f"{cells.get((pool, broker), 'its test was not selected'):<30}" for broker in brokers)
        terminalreporter.write_line(f"{pool:<10}{row}")


def skip_or_fail(request: pytest.FixtureRequest, reason: str | None) -> None:
    """Skip the test if there is a ``reason``. In CI, fail it instead: a test that never runs there guards nothing.

    A test of the fast tier always fails here. That tier installs no server, and a machine that has one would hide this.
    """
    if request.node.get_closest_marker("fast") and not request.node.get_closest_marker("full"):
        pytest.fail("expected a test of the fast tier to need no server: give this case the mark server", pytrace=False)
    if reason is None:
        return
    if os.environ.get("CI") == "true":
        pytest.fail(f"{reason}, and with CI=true it must be there", pytrace=False)
    pytest.skip(f"{MISSING_PREFIX}{reason}")


@pytest.fixture(scope="session")
def rabbitmq_session(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RabbitMQ | None]:
    """A private RabbitMQ for the whole run, started on first use. None if it is not installed."""
    if rabbitmq_support.missing():
        yield None
        return
    server = RabbitMQ(tmp_path_factory.mktemp("rabbitmq"))
    server.start()
    pytestconfig.stash[RABBITMQ] = server
    yield server
    server.stop()


@pytest.fixture(scope="module", autouse=True)
def _discard_vhosts(pytestconfig: pytest.Config) -> None:
    """Delete the queues that earlier files have left on the shared RabbitMQ."""
    if RABBITMQ in pytestconfig.stash:
        pytestconfig.stash[RABBITMQ].discard_vhosts()


@pytest.fixture(scope="session")
def redis_session(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisServer | None]:
    """A private Redis for the whole run, started on first use. None if it is not installed."""
    if redis_support.missing():
        yield None
        return
    with RedisServer(tmp_path_factory.mktemp("redis")) as server:
        yield server


@pytest.fixture
def rabbitmq(request: pytest.FixtureRequest, rabbitmq_session: RabbitMQ | None) -> RabbitMQ:
    """The shared RabbitMQ. A test that stops or kills a broker must start its own."""
    skip_or_fail(request, rabbitmq_support.missing())
    assert rabbitmq_session is not None
    return rabbitmq_session


@pytest.fixture
def rabbitmq_url(rabbitmq: RabbitMQ) -> str:
    """The URL of a virtual host that no other test uses."""
    return rabbitmq.new_vhost()


@pytest.fixture(scope="module")
def rabbitmq_module_url(request: pytest.FixtureRequest, rabbitmq_session: RabbitMQ | None) -> str:
    """Like ``rabbitmq_url``, for a worker that serves all tests of a module."""
    skip_or_fail(request, rabbitmq_support.missing())
    assert rabbitmq_session is not None
    return rabbitmq_session.new_vhost()


@pytest.fixture
def redis_url(request: pytest.FixtureRequest, redis_session: RedisServer | None) -> str:
    """The URL of a Redis database that no other test uses."""
    skip_or_fail(request, redis_support.missing())
    assert redis_session is not None
    return redis_session.new_database()


@pytest.fixture(scope="module")
def redis_module_url(request: pytest.FixtureRequest, redis_session: RedisServer | None) -> str:
    """The URL of a Redis database for a worker that serves all tests of a module."""
    skip_or_fail(request, redis_support.missing())
    assert redis_session is not None
    return redis_session.new_database()


@pytest.fixture(scope="session")
def postgresql_session(request: pytest.FixtureRequest) -> Iterator[Postgres]:
    """A private PostgreSQL for the whole run, started on first use."""
    from tests.support.servers import postgres  # needs more than the group test-fast

    skip_or_fail(request, postgres.missing())
    with postgres.Postgres(connections=300) as server:
        yield server


@pytest.fixture
def postgresql_url(postgresql_session: Postgres) -> str:
    """The URL of a schema that no other test uses."""
    return postgresql_session.new_broker()


def new_broker_url(kind: str, folder: Path, request: pytest.FixtureRequest) -> str:
    """Return the URL of an empty broker: sqlite, redis, postgresql, or for RabbitMQ: rabbitmq, classic or quorum."""
    if kind == "postgresql":
        return str(request.getfixturevalue("postgresql_session").new_broker())
    if kind == "sqlite":
        return f"sqlite:////{str(folder).lstrip('/')}/state/broker.db"
    if kind == "redis":
        skip_or_fail(request, redis_support.missing())
        redis: RedisServer = request.getfixturevalue("redis_session")
        return redis.new_database()
    skip_or_fail(request, rabbitmq_support.missing())
    rabbitmq: RabbitMQ = request.getfixturevalue("rabbitmq_session")
    return rabbitmq.new_vhost()


def _scenes(folder: Path, request: pytest.FixtureRequest) -> Iterator[OpenScene]:
    from tests.support.scene import Scene  # imports Celery, which most unit tests need not wait for

    with ExitStack() as scenes:

        def open_scene(kind: str = "sqlite", *, url: str | None = None, **options: Any) -> Scene:
            here = folder / f"scene{number}" if (number := next(numbers)) else folder
            here.mkdir(exist_ok=True)
            if kind in {"classic", "quorum"}:
                options = {**options, "queue celery": {"type": kind}}
            if kind == "postgresql" and options.get("results") is True:
                url = url or new_broker_url(kind, here, request)
                options = {**options, "results": url}
            if options.get("results") in {"redis", "rpc"}:
                results_url = "rpc://" if options["results"] == "rpc" else new_broker_url("redis", here, request)
                options = {**options, "results": results_url}
            return scenes.enter_context(Scene(here, url or new_broker_url(kind, here, request), **options))

        numbers = itertools.count()
        yield open_scene


@pytest.fixture
def open_scene(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[OpenScene]:
    """A factory of scenes (support/scene.py) for one test: ``open_scene("redis", worker={"concurrency": 4})``."""
    yield from _scenes(tmp_path, request)


@pytest.fixture(scope="module")
def open_module_scene(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[OpenScene]:
    """A factory of scenes that all tests of a file share, so that their worker starts only once."""
    yield from _scenes(tmp_path_factory.mktemp("scene"), request)
