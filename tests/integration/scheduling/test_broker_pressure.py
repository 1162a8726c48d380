"""Every feature that parks, against every way in which a broker refuses to park. Work goes on, and limits hold."""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import product
from pathlib import Path

import pytest

from greenworker.app.remote.survey import survey
from greenworker.broker.replacer import BATCH
from greenworker.errors import EXIT_OK
from tests.support.polling import wait_until
from tests.support.scene import Scene
from tests.support.scheduling.limits import peak_concurrency
from tests.support.scheduling.side_queues import PATTERN, TASK
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.servers.redis_server import RedisServer, client
from tests.support.task_modules.service_tasks import down_file
from tests.support.tiers import quick_only

pytestmark = pytest.mark.every_environment

APP = "tests.support.task_modules.service_tasks:celery"
OTHER = "tests.free.plain"
ACCOUNTS = "abcd"
EACH = 30  # tasks of an account
PAST_HELD = {"prefetch_multiplier": 200}  # tasks that cannot be parked count towards the prefetch
SUSPENDED, RESUMED = "Parking is suspended", "Parking works again"


class PressureScene(Scene):
    rabbitmq: RabbitMQ

    @property
    def vhost(self) -> str:
        return self.url.rpartition("/")[2]

    def runs(self, account: str | None = None) -> list[dict]:
        return [line for line in self.journal.lines() if line["task"] == TASK and account in {None, line["account"]}]

    def starts(self, account: str | None = None) -> list[float]:
        return [line["at"] for line in self.runs(account) if line["begins"]]

    def wait_ended(self, ids: list[str]) -> None:
        def missing() -> set[str]:
            return set(ids) - {line["id"] for line in self.journal.lines() if not line["begins"]}

        def state() -> str:
            return f"{len(missing())} of {len(ids)} have not run\n{self.workers[-1].output[-3_000:]}"

        wait_until(lambda: not missing(), 45.0, "the tasks have run", state)

    def control(self, command: str) -> None:
        assert getattr(self.client.control, command)(PATTERN, reply=True, limit=1, timeout=20.0)


# --- the conditions


@contextmanager
def alarm(scene: PressureScene) -> Iterator[None]:
    resource = "{resource_limit, memory, node()}"
    scene.rabbitmq.evaluate(f"rabbit_alarm:set_alarm({{{resource}, []}}).")
    try:
        yield
    finally:
        scene.rabbitmq.evaluate(f"rabbit_alarm:clear_alarm({resource}).")


@contextmanager
def queue_limit(scene: PressureScene) -> Iterator[None]:
    """Leave room for two more queues, one of which may be the index of the side queues."""
    vhost = f'<<"{scene.vhost}">>'
    limit = f"length(rabbit_amqqueue:list({vhost})) + 2"
    scene.rabbitmq.evaluate(
        f'ok = rabbit_runtime_parameters:set({vhost}, <<"vhost-limits">>, <<"limits">>, '
        f'[{{<<"max-queues">>, {limit}}}], none).'
    )
    yield
    scene.rabbitmq.evaluate(f'ok = rabbit_vhost_limit:clear({vhost}, <<"tests">>).')


@contextmanager
def missing_permission(scene: PressureScene) -> Iterator[None]:
    scene.rabbitmq.allow("guest", scene.vhost, "^(?!.*side|celery_delayed)")
    yield
    scene.rabbitmq.allow("guest", scene.vhost)


@contextmanager
def full_redis(scene: PressureScene) -> Iterator[None]:
    with client(scene.results_url) as redis:
        redis.config_set("maxmemory", 1)
        yield
        redis.config_set("maxmemory", 0)


@contextmanager
def missing_redis_permission(scene: PressureScene) -> Iterator[None]:
    keys = ["~celery", "~celery\x06*", "~celery-*", "~greenworker:*", "~unacked*", "~_kombu*"]
    with client(scene.url) as redis:
        redis.execute_command("ACL", "SETUSER", "default", "resetkeys", *keys)
        yield
        redis.execute_command("ACL", "SETUSER", "default", "allkeys")


@dataclass
class Condition:
    broker: str
    apply: Callable[[PressureScene], AbstractContextManager[None]]
    refuses: bool = True


CONDITIONS = {
    "alarm": Condition("classic", alarm),
    "alarm_quorum": Condition("quorum", alarm),
    "queue_limit": Condition("classic", queue_limit),
    "permission": Condition("classic", missing_permission),
    "redis_permission": Condition("redis", missing_redis_permission),
    "full_broker": Condition("redis", full_redis, refuses=False),
    "full_store": Condition("classic", full_redis, refuses=False),
}

# --- the features


def send_backlog(scene: PressureScene, seconds: float = 0.05, **options: object) -> list[str]:
    calls = [(account, seconds) for account in ACCOUNTS for _ in range(EACH)]
    return scene.send_each(TASK, calls, ignore_result=True, **options)


def send_scheduled(scene: PressureScene) -> list[str]:
    eta = datetime.now(UTC) + timedelta(seconds=5)
    return scene.fill(TASK, "a", count=EACH, eta=eta, ignore_result=True)


def send_bursts(scene: PressureScene) -> list[str]:
    calls = [(str(number % EACH),) for number in range(2 * EACH)]
    return scene.send_each(TASK, calls, ignore_result=True)[EACH:]


def send_to_broken_service(scene: PressureScene) -> list[str]:
    down_file(scene.journal.path, "a").touch()
    return send_backlog(scene)


def has_rate(starts: list[float], rate: float) -> bool:
    """A busy worker may make up for half a second."""
    return starts[-1] - starts[0] >= (len(starts) - 1) / rate - 0.6


@dataclass
class Feature:
    """The first ``held`` tasks that ``send`` returns need not run before ``release``. ``holds`` checks the limit."""

    limit: dict[str, str]
    holds: Callable[[PressureScene], bool] = lambda scene: True
    send: Callable[[PressureScene], list[str]] = send_backlog
    worker: dict[str, object] = field(default_factory=dict)
    prepare: Callable[[PressureScene], None] = lambda scene: None
    held: int = 0
    release: Callable[[PressureScene], None] = lambda scene: None


FEATURES = {
    "fair": Feature(
        {"fair": "per argument account"}, send=lambda scene: send_backlog(scene, 0.1), worker={"concurrency": 4}
    ),
    "max_running": Feature(
        {"max_running": "2 per argument account", "running_scope": "cluster"},
        lambda scene: all(peak_concurrency(scene.runs(account)) <= 2 for account in ACCOUNTS),
        worker={"concurrency": 8},  # so that the limit holds the tasks back, and not the slots
    ),
    "key_rate": Feature(
        {"rate_limit": "10/s per argument account", "rate_scope": "cluster"},
        lambda scene: all(has_rate(scene.starts(account), 10) for account in ACCOUNTS),
    ),
    "cluster_rate": Feature(
        {"rate_limit": "30/s", "rate_scope": "cluster"},
        lambda scene: has_rate(scene.starts(), 30),
        worker={"concurrency": 8},  # so that the rate holds the tasks back, and not the slots
    ),
    "breaker": Feature(
        {
            "pause_after": "3 failures in 1m per argument account",
            "max_pause": "2s",
            "max_running": "2 per argument account",
        },
        lambda scene: len(scene.starts("a")) < EACH,
        send=send_to_broken_service,
        worker=PAST_HELD,
        held=EACH,
        release=lambda scene: down_file(scene.journal.path, "a").unlink(),
    ),
    "pause": Feature(
        {},
        lambda scene: not scene.starts(),
        worker=PAST_HELD,
        prepare=lambda scene: scene.control("pause_task"),
        held=EACH * len(ACCOUNTS),
        release=lambda scene: scene.control("resume_task"),
    ),
    "eta": Feature({}, send=send_scheduled, worker={"deferred_limit": 10}),
    "debounce": Feature(
        {"debounce": "4s per argument account"},
        lambda scene: len(scene.starts()) == EACH,
        send=send_bursts,
        worker={"deferred_limit": 10, **PAST_HELD},
    ),
}


@pytest.fixture
def scene(condition: str, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[PressureScene]:
    broker = CONDITIONS[condition].broker
    with ExitStack() as stack:
        request.getfixturevalue("redis_url")  # skips the test if Redis is not installed
        store = stack.enter_context(RedisServer(tmp_path / "redis")).url()
        url = store if broker == "redis" else request.getfixturevalue("rabbitmq_url")
        queue = {"queue celery": {"type": "quorum"}} if broker == "quorum" else {}
        scene = stack.enter_context(PressureScene(tmp_path, url, app=APP, results=store, **queue))
        if broker != "redis":
            scene.rabbitmq = request.getfixturevalue("rabbitmq")
        yield scene


# A delay on Redis needs no other key, and the one side queue of a pause or a rate fits under the limit.
NEVER_REFUSED = {
    *product(["eta", "debounce"], ["redis_permission"]),
    *product(["pause", "cluster_rate"], ["queue_limit"]),
}
CASES = quick_only(product(FEATURES, CONDITIONS), ("max_running", "alarm"), ("key_rate", "full_broker"))


@pytest.mark.parametrize(("name", "condition"), CASES)
def test_work_goes_on_and_limits_hold(scene: PressureScene, name: str, condition: str) -> None:
    feature = FEATURES[name]
    is_refused = CONDITIONS[condition].refuses and (name, condition) not in NEVER_REFUSED
    limit = {f"limit {PATTERN}": feature.limit} if feature.limit else {}
    (worker,) = scene.start("worker", worker=feature.worker, **limit)
    feature.prepare(scene)
    worker.send(signal.SIGSTOP)
    ids = feature.send(scene)
    others = scene.send(OTHER, "other", count=5, ignore_result=True)
    with CONDITIONS[condition].apply(scene):
        worker.send(signal.SIGCONT)
        if is_refused:
            worker.wait_for_line(SUSPENDED, 30.0)
        scene.wait_ended(ids[feature.held :] + others)
        assert feature.holds(scene)
    feature.release(scene)
    scene.wait_ended(ids)
    assert worker.stop() == EXIT_OK
    assert set(Counter(line["id"] for line in scene.runs()).values()) == {2}, "each has begun and ended once"
    assert scene.waiting() == scene.held() == 0
    assert worker.output.count(SUSPENDED) == is_refused, worker.output
    assert "limit store is" not in worker.output
    assert "Connection to the broker lost" not in worker.output


@pytest.mark.full
@pytest.mark.parametrize("condition", ["alarm", "alarm_quorum"])
def test_alarm_that_begins_while_a_backlog_is_being_parked(scene: PressureScene) -> None:
    """The batch that RabbitMQ has been sent must neither hold up the others nor run twice."""
    ids = scene.send_each(TASK, [(str(number % 3), 0.01) for number in range(3_000)], ignore_result=True)
    (worker,) = scene.start("worker", worker={"concurrency": 4}, **{f"limit {PATTERN}": FEATURES["fair"].limit})
    wait_until(lambda: scene.waiting() < len(ids) - len(scene.starts()) - 500, 30.0, "some are parked")
    with alarm(scene):
        wait_until(lambda: len(scene.starts()) >= len(ids) - BATCH and not scene.waiting(), 60.0, "the others have run")
    scene.wait_ended(ids)
    assert worker.stop() == EXIT_OK
    assert len(scene.starts()) == len(ids)


@pytest.mark.full
@pytest.mark.parametrize("condition", ["alarm", "permission", "queue_limit"])
def test_held_tasks_are_parked_once_the_broker_allows_it(scene: PressureScene, condition: str) -> None:
    limit = {"rate_limit": "1/h per argument account"}
    (worker,) = scene.start("worker", **{f"limit {PATTERN}": limit})
    worker.send(signal.SIGSTOP)
    ids = send_backlog(scene)
    with CONDITIONS[condition].apply(scene):
        worker.send(signal.SIGCONT)
        worker.wait_for_line(SUSPENDED, 30.0)
    worker.wait_for_line(RESUMED, 45.0)
    parked = len(ids) - len(ACCOUNTS)
    wait_until(
        lambda: survey(scene.client, ["celery"], nodes=False).queues[0].delayed == parked, 30.0, "all are parked"
    )
    assert worker.stop() == EXIT_OK
    assert (scene.waiting(), worker.output.count(SUSPENDED), worker.output.count(RESUMED)) == (0, 1, 1)


@pytest.mark.full
@pytest.mark.parametrize("condition", ["alarm", "alarm_quorum"])
def test_nothing_that_fair_buffers_outlasts_the_consumer_timeout(scene: PressureScene) -> None:
    """Time is scaled by 1 to 300, and there is no alarm: the conditions only choose the type of the queue."""
    shorten = (
        "import greenworker.execution.scheduling.fair.parking as parking; parking.MAX_WAIT = 600 / 300\n"
        "import greenworker.broker.amqp.consumption as consumption; consumption.OVERFULL_TIMEOUT = 10 / 300"
    )
    (scene.folder / "impatient.py").write_text(f"{shorten}\nfrom {APP.replace(':', ' import ')}")
    scene.rabbitmq.set_consumer_timeout(6_000, 500)
    try:
        limit = {f"limit {PATTERN}": FEATURES["fair"].limit}
        (worker,) = scene.start("worker", app="impatient:celery", worker={"concurrency": 2}, **limit)
        # Not earlier: they would wait while the worker creates its delay queues, and that time is not scaled.
        ids = scene.send_each(TASK, [(str(number // 5), 1.0) for number in range(50)], ignore_result=True)
        scene.wait_ended(ids)
    finally:
        scene.rabbitmq.set_consumer_timeout(1_800_000, 60_000)
    assert "consumer_timeout" not in worker.output
    assert len(scene.starts()) == len(ids)
