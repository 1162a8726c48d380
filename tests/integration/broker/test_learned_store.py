"""What workers have learned is kept on each broker: bounded, expiring, checked, and apart for each project."""

import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import redis
from greenworker.protocol.learned import MAX_ROWS, MAX_STORED_BYTES, MAX_VALUE_BYTES, LearnedRow, pack_value
from greenworker.worker.learned_store import LearnedStore

from greenworker.app.services import learned_entries
from greenworker.base.units import DAY, HOUR
from greenworker.settings import load_settings
from greenworker.worker import learned_store
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, node

TIMEOUT = 10.0


class Pod:
    """The store of one worker. ``rows`` are the verdicts that it has last read."""

    def __init__(self, url, app="shop", path="/app", **environ):
        settings = load_settings(environ={"HOME": "/nonexistent", "GREENWORKER_BROKER_URL": url, **environ})
        self.open = partial(learned_entries, settings, app, path)
        self.store = LearnedStore(self.open)
        self.rows = None
        self.store.subscribe("verdicts", partial(setattr, self, "rows"))
        self.put = partial(self.store.put, "verdicts")

    def __enter__(self):
        self.store.load()
        return self

    def __exit__(self, *exc_info):
        self.store.stop()

    def run(self, **puts):
        """Start, put and stop. Return the rows that it has started with."""
        with self:
            wait_until(lambda: self.rows is not None)
            rows = self.rows
            for key, value in puts.items():
                self.put(key, value)
        return rows


def entry(key, value, age=0.0):
    return LearnedRow(time.time() - age, pack_value(value), "verdicts", key).entry


def stored(url, app="shop"):
    found = []
    Pod(url, app).open().sift(lambda entries: found.extend(entries) or set(entries), TIMEOUT)
    return sorted(found)


@pytest.fixture(params=BROKERS)
def url(request, open_scene):
    return open_scene(request.param).url


def test_rows_outlive_their_workers_and_the_latest_wins(url):
    assert Pod(url).run(a=[1], b=[2]) == {}
    assert Pod(url, "blog").run(a="other") == {}
    assert Pod(url).run(**{"a": [3], "ü \0": {}}) == {"a": [1], "b": [2]}
    assert Pod(url).run() == {"a": [3], "b": [2], "ü \0": {}}
    before = stored(url)
    assert len(before) == 3
    Pod(url).run(a=[3])
    assert stored(url) == before


def test_expired_and_damaged_rows_are_ignored(url):
    damaged = ["", "x y z w", 'nan x verdicts "a"', f'{time.time():.3f} AAAA verdicts "b"']
    timed = [entry("old", 1, 36 * DAY), entry("monthly", 1, 32 * DAY), entry("future", 1, -9 * DAY)]
    Pod(url).open().add([*damaged, *timed, entry("ahead", 1, -HOUR)], TIMEOUT)
    assert Pod(url).run(ahead=2, b=2, large="x" * MAX_VALUE_BYTES, no_json=object()) == {"monthly": 1, "ahead": 1}
    assert Pod(url).run() == {"monthly": 1, "ahead": 2, "b": 2}
    assert len(stored(url)) == 3


@pytest.mark.full
@pytest.mark.parametrize(("count", "size"), [(MAX_ROWS + 10, 1), (30, 100_000)])
def test_the_oldest_rows_are_dropped(url, count, size):
    Pod(url).open().add([entry(str(age), os.urandom(size).hex(), 60 * age) for age in range(count)], TIMEOUT)
    ages = sorted(map(int, Pod(url).run()))
    assert 10 < len(ages) < count
    assert ages == list(range(len(stored(url))))
    assert sum(map(len, stored(url))) <= MAX_STORED_BYTES


@pytest.mark.full
def test_twenty_workers_that_start_together_get_all_rows_and_lose_none(url):
    rows = {f"task{number}": os.urandom(500).hex() for number in range(50)}
    Pod(url).run(**rows)
    with ThreadPoolExecutor(20) as threads:
        for found in threads.map(lambda number: Pod(url).run(**{f"pod{number}": 1}), range(20)):
            assert found.items() >= rows.items()
    wait_until(lambda: len(Pod(url).run()) == 70)


def start_containers(scene, *names, **sections):
    """Start workers one after another, each with an empty state directory."""
    workers = []
    for name in names:
        own = {"queues": f"celery, {name}", "state_directory": scene.folder / f"state-{name}"}
        workers += scene.start(name, worker={"concurrency": "auto", **own}, **sections)
    return workers


def proven(scene, name):
    """Return the concurrency that a worker tells a new one."""
    reply = scene.client.control.inspect(node(name), 20.0).hello("new@elsewhere", False)
    return reply.get("proven", {}).get("tests.work", {}).get("concurrency")


def wait_for_proof(scene, name):
    wait_until(lambda: proven(scene, name))
    return proven(scene, name)


def test_new_containers_share_the_concurrency_that_the_last_one_has_proven(open_scene):
    scene = open_scene("redis", results="redis")
    (first,) = start_containers(scene, "first")
    for task_id in scene.send("work", 0.2, count=200):
        scene.outcome(task_id)
    concurrency = proven(scene, "first")
    assert concurrency >= 4
    assert first.stop() == 0

    start_containers(scene, "second", "third")
    for name in "second", "third":
        assert proven(scene, name) is None, "only a run makes it a worker's own"
    for name, expected in ("second", concurrency), ("third", concurrency / 2):
        scene.run("work", 0.2, queue=name)
        assert wait_for_proof(scene, name) == expected


@pytest.mark.full
@pytest.mark.parametrize("broker", ["rabbitmq", "redis"])
def test_without_permission_one_line_says_so_and_the_files_serve(broker, open_scene, request):
    scene = open_scene(broker, results="redis")
    user = f"restricted{os.getpid()}"
    if broker == "rabbitmq":
        server = request.getfixturevalue("rabbitmq")
        server.set_password(user, "password")
        server.allow(user, scene.url.rpartition("/")[2], "^(?!.*learned).*")
        url = scene.url.replace("guest:guest", f"{user}:password")
    else:
        admin = redis.Redis.from_url(scene.url)
        keys = ["~[^g]*", "~greenworker:[^l]*", "~greenworker:l[^e]*", "~greenworker:lea[^r]*"]
        admin.execute_command("ACL", "SETUSER", user, "on", ">password", *keys, "&*", "+@all")
        request.addfinalizer(partial(admin.acl_deluser, user))
        url = scene.url.replace("//", f"//{user}:password@")
    (worker,) = start_containers(scene, "first", broker={"url": url})
    for task_id in scene.send("work", 0.1, count=20):
        scene.outcome(task_id)
    concurrency = proven(scene, "first")
    assert worker.stop() == 0
    assert worker.output.count("is kept only in [worker] state_directory") == 1
    assert "Traceback" not in worker.output

    start_containers(scene, "first", broker={"url": url})
    assert proven(scene, "first") == concurrency >= 1


def test_worker_that_has_started_during_an_outage_reads_the_rows_before_it_takes_tasks(open_scene, monkeypatch):
    url = open_scene("redis").url
    Pod(url).run(a=1)
    monkeypatch.setattr(learned_store, "RETRY_DELAYS", (600.0, 600.0))
    monkeypatch.setattr(learned_store, "WAIT_TIMEOUT", 30.0)
    pod = Pod(url)
    closed = socket.socket()
    closed.bind(("127.0.0.1", 0))
    stores = iter([Pod(f"redis://127.0.0.1:{closed.getsockname()[1]}/0").open(), pod.open()])
    store = LearnedStore(stores.__next__)
    store.subscribe("verdicts", partial(setattr, pod, "rows"))
    store.load()
    assert pod.rows is None
    store.catch_up()
    store.stop()
    closed.close()
    assert pod.rows == {"a": 1}
