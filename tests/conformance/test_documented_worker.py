"""A running worker has everything that is documented: its extension API, remote control, commands and settings.

As in ``test_documented_names.py``, the names are listed as data. One worker serves all tests; the last one stops it.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

import pytest

from greenworker.settings import load_settings
from tests.support.programs import load_program
from tests.support.worker import READY, Worker, run

# A project that uses the documented extension points, written as the manual shows.
TASKS = load_program("documented_worker/tasks")
INSIDE = load_program("documented_worker/inside")

PARTS = {
    "node": """app beat cluster consumer consumer.add_queue consumer.cancel_queue consumer.pause_queue consumer.queues
        consumer.resume_queue consumer.revoke dispatcher events hostname ledger logical_clock loop_watch memory_samples
        pool pool_size pool_size.grow pool_size.shrink revocations settings settings.worker.concurrency started_at
        task_limits worker worker.end worker.info worker.restart""",
    "consumer": """cluster cluster.topics parts parts.hostname parts.loop_watch parts.loop_watch.running
        parts.loop_watch.snapshot parts.pool parts.pool.busy parts.pool.size parts.pool.waiting parts.pool_size
        parts.pool_size.set_ceiling parts.queues parts.settings""",
    "worker": "app consumer hostname pool pool_size queues settings timer",
}

# ``app.control``: the method, and its arguments as in the pages.
CONTROL: list[tuple[str, tuple[Any, ...], dict[str, Any]]] = [
    ("rate_limit", ("documented.tasks.add", "100/s"), {}),
    ("time_limit", ("documented.tasks.add",), {"soft": 30, "hard": 60}),
    ("revoke", ("8f7c4e2a-6f1d-4a57-9c3e-2f8f0d1f6f1e",), {"terminate": True}),
    ("revoke_by_stamped_headers", ({"tenant": ["acme"]},), {}),
    ("terminate", (["8f7c4e2a-6f1d-4a57-9c3e-2f8f0d1f6f1e"],), {}),
    ("add_consumer", ("mail",), {"exchange": "mail", "exchange_type": "direct", "routing_key": "mail"}),
    ("pause", ("mail",), {}),
    ("resume", ("mail",), {}),
    ("cancel_consumer", ("mail",), {}),
    ("pool_grow", (2,), {}),
    ("pool_shrink", (2,), {}),
    ("enable_events", (), {}),
    ("disable_events", (), {}),
    ("heartbeat", (), {}),
    ("broadcast", ("set_discount", {"percent": 5}), {}),
]
INSPECT: list[tuple[str, tuple[Any, ...]]] = [
    ("active", ()),
    ("reserved", ()),
    ("scheduled", ()),
    ("query_task", ("8f7c4e2a-6f1d-4a57-9c3e-2f8f0d1f6f1e",)),
    ("revoked", ()),
    ("slow", (5,)),
    ("stacks", ()),
    ("ping", ()),
    ("stats", ()),
    ("active_queues", ()),
    ("registered", ("rate_limit",)),
    ("conf", (True,)),
    ("report", ()),
    ("clock", ()),
    ("hub", ()),
    ("memsample", ()),
    ("memdump", (5,)),
]

# The manual's command lines, for the worker above. NODE is its name.
COMMANDS = """\
status
status --json -d NODE
call documented.tasks.add 2 2 --wait
call documented.tasks.add --kwargs {"x":1} --countdown 0 --expires 1m --queue celery --priority 5
inspect active --json -d NODE
inspect reserved -d NODE
inspect scheduled -d NODE
inspect query_task 8f7c4e2a -d NODE
inspect revoked -d NODE
inspect slow n=5 -d NODE
inspect stacks -d NODE
inspect ping -d NODE --timeout 5s
inspect stats -d NODE
inspect active_queues -d NODE
inspect registered rate_limit -d NODE
inspect conf with_defaults=yes -d NODE
inspect report -d NODE
inspect clock -d NODE
inspect hub -d NODE
inspect memsample -d NODE
inspect memdump samples=5 -d NODE
inspect --custom given -d NODE
control revoke 8f7c4e2a terminate=yes signal=SIGTERM -d NODE
control revoke_by_stamped_headers tenant=acme terminate=no -d NODE
control terminate 8f7c4e2a -d NODE
control rate_limit documented.tasks.add 100/s -d NODE
control time_limit documented.tasks.add soft=30s hard=1m -d NODE
control add_consumer mail exchange=mail exchange_type=direct routing_key=mail -d NODE
control pause mail -d NODE
control resume mail -d NODE
control cancel_consumer mail -d NODE
control pool_grow n=2 -d NODE
control pool_shrink 2 -d NODE
control enable_events -d NODE
control heartbeat -d NODE
control disable_events -d NODE
control --custom set_discount percent=5 -d NODE
beat --list
check-config
print-config
purge --force -Q nobody
dead list: 1
dead list --json -Q mail: 1
dead show 0f9c: 1
dead retry --task shop.* --reason crashed: 1
dead drop --all --force: 1
"""

# Every setting: its key, a value that is allowed, and the flags that it has besides --section-key.
SETTINGS = """\
[worker]
app = shop.tasks:app                    | -A --app
include = shop.tasks, shop.mail         | -I --include
pool = gevent                           | -P --pool
concurrency = 2000                      | -c --concurrency
autoscale = 500,10                      | --autoscale
queues = celery, mail                   | -Q --queues
exclude_queues = mail                   | -X --exclude-queues
queue_order = weighted                  |
name = mail@%h                          | -n --name --hostname
shutdown_timeout = 30s                  |
prefetch_multiplier = 2                 | --prefetch-multiplier
deferred_limit = 1000                   |
reuse_greenlets = yes                   |
strict = no                             |
release = django, shop.db:give_back     |
database_connections = 20               |
steps = shop.steps:Opening              |
reload = no                             | --reload
state_directory = /var/lib/greenworker  |
max_body_bytes = 64MiB                  |
max_headers = 1000                      |
max_depth = 200                         |
[consumer]
steps = shop.steps:Rotation             |
[agent]
class = backlog, throttle, shop.a:Own   | --agent
lag_limit = 50ms                        |
memory_limit = 512MiB                   |
[task]
acks_late = yes                         |
time_limit = 1m                         | --time-limit
soft_time_limit = 30s                   | --soft-time-limit
max_retries = 3                         |
default_retry_delay = 3m                |
max_crashes = 3                         |
ignore_result = no                      |
track_started = no                      |
default_queue = celery                  |
serializer = json                       |
compression = gzip                      |
always_eager = no                       |
eager_propagates = no                   |
[broker]
url = amqp://shop:secret@rabbit//       | -b --broker
accept = json, yaml                     |
connect_timeout = 5s                    |
heartbeat = 30s                         |
reconnect_delay = 100ms                 |
reconnect_delay_max = 2s                |
tls_ca =                                |
tls_cert =                              |
tls_key =                               |
tls_verify = yes                        |
publish_timeout = 10s                   |
publish_connections = 4                 |
file_group =                            |
synchronous = full                      |
lease_timeout = 1m                      |
visibility_timeout = 1h                 |
[results]
url = redis://redis:6379/0              | --result-backend
expires = 1h                            |
serializer = json                       |
connections = 10                        |
persistent = no                         |
buffer_limit = 1000                     |
spill_bytes = 64MiB                     |
[events]
tasks = yes                             | -E --task-events --events
buffer_limit = 1000                     |
buffer_bytes = 1MiB                     |
sent = yes                              |
[cluster]
control = yes                           |
heartbeat_interval = 15s                | --heartbeat-interval --without-heartbeat
gossip = yes                            | --without-gossip
[security]
keys = Zk3vZk3vZk3vZk3vZk3vZk3vZk3vZk3v |
[beat]
enabled = yes                           | -B --beat
timezone = Europe/Berlin                |
lease_timeout = 10s                     |
[guardian]
block_after = 1s                        |
[log]
level = INFO                            | -l --loglevel
format = json                           |
tasks = INFO                            |
color = no                              | --no-color
file = /var/log/%n.log                  | --logfile
[queue mail]
type = classic                          |
durable = yes                           |
exchange = shop                         |
exchange_type = direct                  |
routing_key = mail                      |
max_priority = 10                       |
weight = 2                              |
arguments = x-max-length=1000           |
dead_letter = yes                       |
declare = yes                           |
[route shop.mail.*]
queue = mail                            |
priority = 5                            |
[limit shop.limited.*]
rate_limit = 20/s                       |
rate_scope = cluster                    |
max_running = 2 per header tenant       |
running_scope = cluster                 |
unique = by args for 1h                 |
[beat nightly]
task = shop.report                      |
schedule = 0 3 * * *                    |
args = ["pdf"]                          |
kwargs = {"size": 2}                    |
queue = mail                            |
priority = 5                            |
expires = 30s                           |
catch_up_limit = 2h                     |
"""


@pytest.fixture(scope="module")
def worker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Worker]:
    folder = tmp_path_factory.mktemp("documented")
    ini = {
        "worker": {"app": "documented.tasks:app", "include": "documented.inside", "steps": "documented.inside:Opening"},
        "consumer": {"steps": "documented.inside:Rotation"},
        "agent": {"class": "documented.inside:Announce, documented.inside:Scale, throttle"},
    }
    files = {"documented/__init__.py": "", "documented/tasks.py": TASKS, "documented/inside.py": INSIDE}
    with Worker(folder, ini=ini, files=files) as running:
        yield running


@pytest.fixture(scope="module")
def project(worker: Worker) -> Iterator[Any]:
    """The tasks module, imported here as a producer would."""
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(worker.folder)
        patch.setenv("GREENWORKER_CONFIG", str(worker.folder / "worker.ini"))
        patch.setenv("STATE_DIRECTORY", str(worker.folder / "state"))
        module = importlib.import_module("documented.tasks")
        with module.app:
            yield module
        for name in [name for name in sys.modules if name.partition(".")[0] == "documented"]:
            del sys.modules[name]


@pytest.fixture(scope="module")
def node(project: Any) -> str:
    """The worker's name."""
    ((name, _),) = project.app.control.inspect(limit=1).ping().items()
    return str(name)


def test_a_task_with_its_own_request_and_strategy(project: Any) -> None:
    assert project.add.delay(2, 2).get(timeout=10) == [4, "by its request"]


@pytest.mark.parametrize("owner", PARTS)
def test_documented_worker_attributes_exist(project: Any, node: str, owner: str) -> None:
    assert project.app.control.inspect(node).ask("missing", owner=owner, names=PARTS[owner].split()) == []


def test_projects_custom_classes_are_used(project: Any, worker: Worker, node: str) -> None:
    project.app.control.election("monday", "rotate", "logs")
    worker.wait_for_line("Elected for rotate")
    wanted = {"announced", "consumer", "delivered", "gauges", "rotated", "snapshot", "worker"}
    project.add.delay(2, 2).get(timeout=10)
    assert wanted <= set(project.app.control.inspect(node).ask("given"))


@pytest.mark.parametrize(("method", "args", "kwargs"), CONTROL, ids=[each[0] for each in CONTROL])
def test_methods_of_control(
    project: Any, node: str, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> None:
    with project.app.control.connected() as control:
        if method in {"pause", "resume", "cancel_consumer"}:
            control.add_consumer("mail", destination=[node], reply=True)
        (answer,) = getattr(control, method)(*args, **kwargs, destination=[node], reply=True)
    assert "error" not in (answer[node] or {})


@pytest.mark.parametrize(("method", "args"), INSPECT, ids=[each[0] for each in INSPECT])
def test_methods_of_inspect(project: Any, node: str, method: str, args: tuple[Any, ...]) -> None:
    answer = getattr(project.app.control.inspect(node), method)(*args)
    assert answer is not None
    assert "error" not in answer


def test_events(project: Any, node: str) -> None:
    event = next(iter(project.app.events(timeout=10)))  # it asks for a heartbeat
    assert (event["type"], event["hostname"]) == ("worker-heartbeat", node)


@pytest.mark.parametrize("line", COMMANDS.splitlines())
def test_command_lines(project: Any, node: str, line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """They run in this process, which is faster. Exit code 1 of ``dead`` means that there is no such dead letter."""
    line, _, code = line.partition(": ")
    monkeypatch.setattr(sys, "argv", ["greenworker", *line.replace("NODE", node).split()])
    (command,) = entry_points(group="console_scripts", name="greenworker")
    assert command.load()() == int(code or 0)


def test_settings_in_files_and_environment(tmp_path: Path) -> None:
    path = tmp_path / "all.ini"
    path.write_text("\n".join(line.partition("|")[0].rstrip() for line in SETTINGS.splitlines()))
    load_settings(config_files=[path], environ={})
    environ, section = {}, ""
    for line in path.read_text().splitlines():
        if line.startswith("["):
            section = line.strip("[]")
        elif " " not in section:
            key, _, value = line.partition(" =")
            environ[f"GREENWORKER_{section}_{key}".upper()] = value.strip()
    assert len(environ) > 70
    load_settings(environ=environ)


def test_settings_as_flags(tmp_path: Path) -> None:
    flags, section = set(), ""
    for line in SETTINGS.splitlines():
        if line.startswith("["):
            section = line.strip("[]")
        elif " " not in section:
            row, _, short = line.partition("|")
            flags |= {f"--{section}-{row.partition(' =')[0]}".replace("_", "-"), *short.split()}
    shown = run(tmp_path, "worker", "--help-all").stdout
    assert sorted(flags - set(shown.replace(",", " ").split())) == []


def test_pool_restart_and_shutdown(project: Any, worker: Worker, node: str) -> None:
    """This must be the last test, because it stops the worker."""
    assert project.app.control.pool_restart(destination=[node], reply=True)
    worker.wait_for_line(READY, count=2)
    assert project.app.control.shutdown(destination=[node], reply=True)
    assert worker.wait() == 0
