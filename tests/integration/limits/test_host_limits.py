"""``[host PATTERN]`` limits the calls that tasks make, as the server sees them."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from itertools import pairwise, product
from typing import Any, NamedTuple
from uuid import uuid4

import pytest

from greenworker.broker.limits.calls.unread import UNREAD_AFTER
from greenworker.errors import EXIT_CONFIG
from tests.support import speed
from tests.support.celery_compat.celery_versions import install, packages
from tests.support.execution.advice import sections_of, switched_on
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import BROKERS, OpenScene, Scene
from tests.support.servers.counting import CountingMailServer, CountingServer
from tests.support.worker import REPOSITORY, Worker, run

CLIENTS = [
    "requests",
    "urllib",
    "urllib3",
    "httpx",
    "httpx2",
    "httpx-async",
    "aiohttp",
    "to_thread",
    "geventhttpclient",
]
FULL = pytest.mark.full
places = pytest.mark.parametrize("place", ["green", "child"])


class Site(NamedTuple):
    """``two`` and ``other`` take two calls at once, and ``paced`` twenty a second."""

    scene: Scene
    worker: Worker
    pool: str
    two: CountingServer
    other: CountingServer
    paced: CountingServer
    mail: CountingMailServer


def worker(scene: Scene, *arguments: str, name: str = "worker", environ: Any = None, **sections: Any) -> Worker:
    (scene.folder / "project.py").write_text(load_program("host_limits/project"))
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, **(environ or {})}
    return scene.worker(name, app="project:app", arguments=arguments, environ=environ, **sections)


@pytest.fixture(
    scope="module", params=["gevent", *(pytest.param(pool, marks=FULL) for pool in ("eventlet", "threads"))]
)
def site(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Site]:
    with CountingServer() as two, CountingServer() as other, CountingServer() as paced, CountingMailServer() as mail:
        scene = open_module_scene("redis", results="redis")
        sections = {
            "host 127.*": {"max_running": 1},
            f"host {two.host}": {"max_running": 2},
            f"host {other.host}": {"max_running": 2},
            f"host {paced.host}": {"rate_limit": "20/s", "max_running": ""},
            f"host {mail.host}": {"max_running": 2, "rate_limit": "20/s"},
            "task tests.*": {"soft_time_limit": "25s"},
            "task tests.long_*": {"soft_time_limit": "55s"},
            "task tests.brief_*": {"soft_time_limit": "1s"},
        }
        with worker(scene, "-P", request.param, "-c", "12", "--children", "4", **sections) as running:
            yield Site(scene, running, request.param, two, other, paced, mail)


@pytest.fixture
def tag() -> str:
    return uuid4().hex


def outcomes(scene: Scene, ids: list[str]) -> list[Any]:
    return [scene.client.AsyncResult(each).get(timeout=60, propagate=False) for each in ids]


def skip_gevent_under_eventlet(site: Site, client: str) -> None:
    if (site.pool, client) == ("eventlet", "geventhttpclient"):
        pytest.skip("gevent's sockets block eventlet's hub")


@pytest.mark.every_environment
def test_geventhttpclient_fails_in_a_green_task_of_eventlet_and_works_elsewhere(site: Site, tag) -> None:
    url = f"{site.two.url}/{tag}/slow/0"
    ids = [each for place in ("green", "child") for each in site.scene.send(place, "get", "geventhttpclient", url)]
    green, in_child = outcomes(site.scene, ids)
    assert in_child == "ok"
    if site.pool == "eventlet":
        assert "geventhttpclient needs the gevent pool" in str(green)
    else:
        assert green == "ok"


@pytest.mark.parametrize("client", CLIENTS)
def test_the_parallel_calls_of_tasks_and_children_count_until_their_bodies_end(site: Site, client: str, tag) -> None:
    """The last calls wait for longer than their timeout."""
    skip_gevent_under_eventlet(site, client)
    url = f"{site.two.url}/{tag}/stream/0.25"
    ids = [each for place in ("green", "child") for each in site.scene.send(place, "in_parallel", client, url, 8, 1.5)]
    assert outcomes(site.scene, ids) == [["ok"] * 8] * 2
    assert (site.two.counts.peaks[tag], len(site.two.counts.starts[tag])) == (2, 16)


@places
@pytest.mark.parametrize("client", ["urllib", "geventhttpclient"])
def test_a_rate_spaces_the_calls(site: Site, place: str, client: str, tag: str) -> None:
    skip_gevent_under_eventlet(site, client)
    site.scene.run(place, "in_parallel", client, f"{site.paced.url}/{tag}/slow/0", 21)
    starts = site.paced.counts.starts[tag]
    assert len(starts) == 21
    assert starts[-1] - starts[0] > 0.7


@places
def test_the_calls_of_errbacks_count(site: Site, place: str, tag: str) -> None:
    errback = site.scene.celery.signature("tests.errback")
    for _ in range(4):
        site.scene.celery.send_task(f"tests.{place}", ["fail", f"{site.two.url}/{tag}/slow/0.4"], link_error=errback)
    wait_until(lambda: len(site.two.counts.starts[tag]) == 4, 20.0)
    assert site.two.counts.peaks[tag] <= 2


@places
def test_calls_under_celerys_memoize_count(site: Site, place: str, tag: str) -> None:
    ids = site.scene.send(place, "memoized", f"{site.two.url}/{tag}/slow/0.4", count=4)
    assert outcomes(site.scene, ids) == ["ok"] * 4
    assert site.two.counts.peaks[tag] <= 2


@places
def test_the_calls_of_threads_from_worker_process_init_count(site: Site, place: str, tag: str) -> None:
    site.scene.run(place, "in_threads_of_no_task", f"{site.two.url}/{tag}/slow/0.2", 6)
    assert site.two.counts.peaks[tag] == 2


@places
def test_each_retry_of_an_aiohttp_middleware_counts_for_the_rate(site: Site, place: str, tag: str) -> None:
    site.scene.run(place, "with_aiohttp", f"{site.paced.url}/{tag}/fail/0", 11)
    starts = site.paced.counts.starts[tag]
    assert len(starts) == 11
    assert starts[-1] - starts[0] > 0.3


@places
@pytest.mark.parametrize("client", ["aiohttp", "geventhttpclient"])
def test_a_redirect_counts_for_its_own_host(site: Site, place: str, client: str, tag: str) -> None:
    skip_gevent_under_eventlet(site, client)
    url = f"{site.paced.url}/{tag}/redirect/0?{site.two.url}/{tag}/stream/0.4"
    assert site.scene.run(place, "in_parallel", client, url, 4) == ["ok"] * 4
    assert site.two.counts.peaks[tag] == 2


def test_the_worker_warns_once_of_a_client_that_it_cannot_limit(site: Site, tag: str) -> None:
    assert "cannot limit" not in site.worker.output
    outcomes(site.scene, site.scene.send("child", "load", "tornado.httpclient", count=4))
    site.worker.wait_for_line("has loaded tornado.httpclient, whose calls .* cannot limit")
    site.scene.run("green", "load", "tornado.httpclient")
    site.scene.run("green", "get", "requests", f"{site.two.url}/{tag}/slow/0.1")  # the arbiter has seen all by then
    assert site.worker.output.count("cannot limit") == 1


@places
def test_a_mail_connection_counts_as_running_and_each_mail_for_the_rate(site: Site, place: str) -> None:
    before = len(site.mail.counts.starts["mails"])
    assert outcomes(site.scene, site.scene.send(place, "mail", site.mail.host, 5, count=4)) == [None] * 4
    starts = site.mail.counts.starts["mails"][before:]
    assert site.mail.counts.peaks["connections"] <= 2
    assert len(starts) == 20
    assert starts[-1] - starts[0] > 0.65


@places
@pytest.mark.parametrize("how", ["itself", "new threads"])
def test_runs_that_call_the_host_that_they_stream_from_take_turns(site: Site, place: str, how: str, tag: str) -> None:
    source, target = f"{site.two.url}/source/stream/0.1", f"{site.two.url}/{tag}/slow/0.05"
    ids = site.scene.send(place, "copy", source, target, how, count=4)
    assert all(set(answers) == {"ok"} for answers in outcomes(site.scene, ids))
    assert site.two.counts.peaks[tag] <= 2


@places
def test_runs_may_copy_between_two_hosts_in_both_directions(site: Site, place: str, tag: str) -> None:
    urls = [f"{server.url}/{tag}/stream/0.1" for server in (site.two, site.other)]
    ids = site.scene.send_each(place, [("copy", *urls), ("copy", *reversed(urls))] * 3)
    assert outcomes(site.scene, ids) == [["ok", "ok"]] * 6


@FULL
def test_a_call_that_a_global_thread_makes_for_a_streaming_run_goes_ahead_in_the_end(site: Site, tag: str) -> None:
    site.scene.run("green", "start_executor")
    url = f"{site.two.url}/{tag}/stream/0.1"
    assert outcomes(site.scene, site.scene.send("green", "copy", url, url, "executor", count=2)) == [["ok", "ok"]] * 2


@FULL
def test_so_does_one_whose_thread_was_started_by_a_run_that_is_still_going(site: Site, tag: str) -> None:
    [starter] = site.scene.send("green", "start_executor", f"{site.paced.url}/{tag}/slow/12")
    wait_until(lambda: site.paced.counts.starts[tag])
    url = f"{site.two.url}/{tag}/stream/0.1"
    assert outcomes(site.scene, site.scene.send("green", "copy", url, url, "executor", count=2)) == [["ok", "ok"]] * 2
    assert not site.scene.client.AsyncResult(starter).ready()


@FULL
@pytest.mark.parametrize("client", ["requests", "aiohttp"])
def test_streaming_runs_that_wait_for_the_lock_of_a_waiting_call_go_on_in_the_end(site: Site, client: str, tag) -> None:
    url = f"{site.two.url}/{tag}/stream/0.1"
    ids = site.scene.send("long_green", "refresh_while_streaming", client, url, count=2)
    wait_until(lambda: len(site.two.counts.starts[tag]) >= 2)
    ids += site.scene.send("long_green", "call_under_lock", url)
    assert outcomes(site.scene, ids) == [["ok", "ok"], ["ok", "ok"], "ok"]


@FULL
@places
@pytest.mark.parametrize("client", ["requests", "httpx"])
def test_a_run_may_open_more_streams_than_the_limit_before_it_reads(site: Site, place: str, client: str, tag) -> None:
    assert site.scene.run(place, "open_all_first", client, f"{site.two.url}/{tag}/stream/0.1", 14) == ["ok"] * 14
    starts = site.two.counts.starts[tag]
    assert starts[-1] - starts[0] < 10.0, "each further stream has waited as long as the first"


@FULL
@places
@pytest.mark.parametrize("client", ["requests", "httpx", "aiohttp", "geventhttpclient"])
def test_slow_streams_that_are_being_read_stay_within_the_limit(site: Site, place: str, client: str, tag) -> None:
    skip_gevent_under_eventlet(site, client)
    assert site.scene.run(place, "in_parallel", client, f"{site.two.url}/{tag}/stream/4", 3) == ["ok"] * 3
    assert site.two.counts.peaks[tag] == 2


@places
def test_errors_that_a_task_keeps_unread_do_not_count(site: Site, place: str, tag: str) -> None:
    with CountingServer(capacity=0) as refusing:
        assert site.scene.run(place, "keep_errors", f"{refusing.url}/{tag}/slow/0", 20) == [429] * 20


@places
@pytest.mark.parametrize(("action", "ending"), [("stream/0.01", "read"), ("stream/1", "release"), ("fail/0", "")])
def test_a_kept_response_of_geventhttpclient_stops_counting(site: Site, place: str, action, ending, tag) -> None:
    skip_gevent_under_eventlet(site, "geventhttpclient")
    seconds = site.scene.run(place, "keep_gevent_responses", f"{site.two.url}/{tag}/{action}", 5, ending)
    speed.at_most(seconds, UNREAD_AFTER, "seconds for five calls")


@places
def test_a_broken_stream_that_a_task_keeps_does_not_count(site: Site, place: str, tag: str) -> None:
    assert site.scene.run(place, "keep_broken_streams", f"{site.two.url}/{tag}/break/0", 20) == "RemoteProtocolError"


@places
@pytest.mark.parametrize("action", ["slow", "stream"])
def test_the_calls_of_threads_go_on_counting_after_their_run(site: Site, place: str, action: str, tag: str) -> None:
    site.scene.run(place, "leave_calling", f"{site.two.url}/{tag}/{action}/1", 4)
    wait_until(lambda: len(site.two.counts.starts[tag]) == 4 and not site.two.counts.running[tag], 20.0)
    assert site.two.counts.peaks[tag] == 2


@places
def test_the_end_of_a_run_ends_its_calls(site: Site, place: str, tag: str) -> None:
    url = f"{site.two.url}/{tag}/stream/30"
    for _ in range(2):
        site.scene.run(place, "leave_open", url, 2)
        if place == "child":
            site.scene.outcome(*site.scene.send(place, "die_with_open_call", url))
    assert site.scene.run(place, "get", "requests", f"{site.two.url}/{tag}/slow/0") == "ok"


@places
def test_a_deadline_or_a_revoke_ends_a_wait_and_the_reports_show_it(site: Site, place: str, tag: str) -> None:
    scene = site.scene
    with CountingServer() as one:
        busy = scene.call("child", "get", "requests", f"{one.url}/busy/slow/40", 60)
        wait_until(lambda: one.counts.running["busy"])
        assert scene.run(place, "give_up", f"{one.url}/{tag}/slow/0") == "gave up"
        if place == "child" or site.pool != "threads":
            stopped = scene.run(f"brief_{place}", "get_from_blocking_pool", f"{one.url}/{tag}/slow/0")
            assert stopped == "SoftTimeLimitExceeded"
        waiting = scene.call("child", "get", "httpx", f"{one.url}/{tag}/slow/0")

        def row() -> dict[str, Any]:
            (reply,) = scene.client.control.inspect(limit=1, timeout=20).services().values()
            return reply.get(one.host, {})

        wait_until(lambda: row().get("waiting") == 1, 20.0)
        assert row()["wait_seconds"] > 0
        waiting.revoke(terminate=True)
        wait_until(lambda: row()["waiting"] == 0, 20.0)
        busy.revoke(terminate=True)
        assert scene.run(place, "get", "urllib", f"{one.url}/later/slow/0") == "ok"
        assert not one.counts.starts[tag]


@FULL
@pytest.mark.parametrize("broker", BROKERS)
def test_two_workers_share_a_limit_and_a_dead_ones_calls_stop_counting(open_scene: OpenScene, broker, tag) -> None:
    scene = open_scene(broker, results="redis", broker={"lease_timeout": "4s"})
    with CountingServer(capacity=6) as server:
        limit = {f"host {server.host}": {"max_running": 6, "running_scope": "cluster"}}
        first, second = (worker(scene, "-P", "gevent", "-c", "4", "-Q", name, name=name, **limit) for name in "ab")
        with first, second:
            url = f"{server.url}/{tag}/slow/0.1"
            long = scene.call("green", "embed", url, 600, queue="a")
            wait_until(lambda: server.counts.running[tag] == 6, 30.0)
            assert scene.call("child", "embed", url, 12, queue="b").get(timeout=30) is None
            assert not long.ready(), "the second worker had to wait for the first one's whole backlog"
            assert long.get(timeout=60) is None
            assert server.counts.peaks[tag] == 6
            scene.call("green", "embed", f"{server.url}/killed/slow/20", 6, queue="a")
            wait_until(lambda: server.counts.running["killed"] == 6, 30.0)
            first.kill()
            assert scene.call("green", "embed", url, 6, queue="b").get(timeout=15) is None


@FULL
@pytest.mark.parametrize("broker", BROKERS)
def test_nested_calls_exceed_a_clusters_limit_only_to_end_a_deadlock(open_scene: OpenScene, broker, tag: str) -> None:
    scene = open_scene(broker, results="redis")
    with CountingServer() as left, CountingServer() as right:
        limit = {f"host {each.host}": {"max_running": 2, "running_scope": "cluster"} for each in (left, right)}
        first, second = (worker(scene, "-P", "gevent", "-c", "4", "-Q", name, name=name, **limit) for name in "ab")
        with first, second:
            busy = scene.call("green", "embed", f"{right.url}/{tag}/slow/2", 2, queue="a")
            wait_until(lambda: right.counts.running[tag] == 2, 30.0)
            nested = scene.call("child", "copy", f"{left.url}/source/stream/0", f"{right.url}/{tag}/slow/0", queue="b")
            assert (nested.get(timeout=30), busy.get(timeout=30)) == (["ok", "ok"], None)
            assert right.counts.peaks[tag] == 2

            # Each worker has all the places of one host, and needs one of the other.
            urls = [f"{server.url}/crossed/stream/0.1" for server in (left, right)]
            ids = scene.send("green", "copy", *urls, "late", count=2, queue="a")
            ids += scene.send("green", "copy", *reversed(urls), "late", count=2, queue="b")
            assert outcomes(scene, ids) == [["ok", "ok"]] * 4
            assert "exceeds max_running" in first.output + second.output
            assert "without a read" not in first.output + second.output


@FULL
@pytest.mark.parametrize("flags", ["-P gevent", "-P eventlet", "-P threads", "-P gevent --processes 2"])
def test_a_warm_stop_goes_on_admitting_calls_within_the_limit(open_scene: OpenScene, flags: str, tag: str) -> None:
    scene = open_scene("redis", results="redis")
    with CountingServer() as server:
        limit = {f"host {server.host}": {"max_running": 3, "running_scope": "cluster"}}
        environ = {"GOODBYE_URL": f"{server.url}/goodbye/slow/0"}
        with worker(scene, *flags.split(), "-c", "2", environ=environ, **limit) as running:
            scene.run("green", "leave_calling", f"{server.url}/{tag}/slow/0.5", 24)
            assert running.stop() == 0
        assert (server.counts.peaks[tag], len(server.counts.starts[tag])) == (3, 24)
        assert len(server.counts.starts["goodbye"]) >= 2, "the calls of the shutdown and exit handlers"
        assert "Traceback" not in running.output
        with worker(scene, "-P", "gevent", "-c", "2", **limit):  # all permits are back
            scene.run("green", "embed", f"{server.url}/next/slow/1", 3)
        assert server.counts.peaks["next"] == 3


@FULL
def test_a_cold_stop_fails_the_calls_that_wait(open_scene: OpenScene, tag: str) -> None:
    scene = open_scene("redis", results="redis")
    with CountingServer() as server:
        with worker(scene, "-P", "gevent", "-c", "2", **{f"host {server.host}": {"max_running": 3}}) as running:
            scene.send("green", "in_parallel", "urllib", f"{server.url}/{tag}/slow/2", 60)
            wait_until(lambda: server.counts.running[tag] == 3, 30.0)
            running.stop(signal.SIGQUIT)
        wait_until(lambda: not server.counts.running[tag])
        assert server.counts.peaks[tag] == 3
        assert len(server.counts.starts[tag]) < 10


@pytest.mark.packages
@pytest.mark.timeout(400)
def test_the_calls_of_niquests_and_of_its_urllib3_count(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    folder = install("niquests", ["niquests"], 300.0)
    beside = scene.folder / "beside"  # here urllib3-future does not take the place of urllib3
    beside.mkdir()
    for each in folder.iterdir():
        if each.name != "urllib3":
            (beside / each.name).symlink_to(each)
    in_place = scene.folder / "in_place"
    in_place.mkdir()
    (in_place / "urllib3").symlink_to(folder / "urllib3_future")
    for path in [beside], [in_place, beside]:
        environ = {"PYTHONPATH": os.pathsep.join(map(str, [*path, REPOSITORY]))}
        with CountingServer() as server:
            limit = {f"host {server.host}": {"max_running": 2}}
            with worker(scene, "-P", "gevent", "-c", "2", environ=environ, **limit):
                is_future = int(scene.run("green", "describe", "urllib3").split(".")[2]) >= 900
                assert is_future == (in_place in path)
                for place, client in product(("green", "child"), ("requests", "niquests", "niquests-async")):
                    tag = f"{place}-{client}"
                    url = f"{server.url}/{tag}/stream/0.2"
                    assert scene.call(place, "in_parallel", client, url, 8).get(timeout=20) == ["ok"] * 8
                    assert server.counts.peaks[tag] == 2, tag


@pytest.mark.packages
@pytest.mark.parametrize("flags", ["--isolation process", "-P gevent"])
def test_the_calls_of_a_batch_count(open_scene: OpenScene, flags: str, tag: str) -> None:
    scene = open_scene("redis", results="redis")
    folders = install("celery-batches", ["--no-deps", "celery-batches==0.11"]), packages("5.6"), REPOSITORY
    environ = {"PYTHONPATH": os.pathsep.join(map(str, folders))}
    with CountingServer() as server:
        limit = {f"host {server.host}": {"max_running": 2}}
        with worker(scene, *flags.split(), "-c", "2", environ=environ, **limit):
            scene.send("batch", f"{server.url}/{tag}/slow/0.3", count=2)
            wait_until(lambda: len(server.counts.starts[tag]) == 6, 30.0)
        assert server.counts.peaks[tag] == 2


@FULL
def test_calls_go_on_as_soon_as_the_store_is_back(open_scene: OpenScene, tag: str) -> None:
    scene = open_scene("redis", results="redis", broker={"lease_timeout": "10m"})
    proxy = scene.proxy()
    with CountingServer() as server:
        limit = {f"host {server.host}": {"max_running": 2, "running_scope": "cluster"}}
        with worker(scene, "-P", "gevent", "-c", "2", broker={"url": scene.through(proxy)}, **limit) as running:
            scene.send("green", "embed", f"{server.url}/{tag}/slow/1.5", 6)
            wait_until(lambda: server.counts.running[tag] == 2, 30.0)
            proxy.refuse()
            proxy.cut()
            running.wait_for_line("The limit store is unavailable")
            wait_until(lambda: not server.counts.running[tag])
            proxy.refuse(False)
            wait_until(lambda: len(server.counts.starts[tag]) == 6, 30.0)


@FULL
def test_the_doctor_names_the_section_that_a_task_waits_for(open_scene: OpenScene, tag: str) -> None:
    scene = open_scene("redis", results="redis")
    with CountingServer() as server, worker(scene, "-P", "gevent", "-c", "12", **{"host 127.*": {"max_running": 2}}):
        outcomes(scene, scene.send("green", "get", "requests", f"{server.url}/{tag}/slow/0.5", count=24))
        report = run(scene.folder, "doctor", "-C", "client.ini").stdout
    assert "wait for [host 127.*]" in report and "One core could run" not in report


@FULL
def test_the_processes_of_a_worker_and_its_shared_hosts_count_together(open_scene: OpenScene, tag: str) -> None:
    scene = open_scene("redis", results="redis", worker={"observe_calls": "no", "reuse_connections": "yes"})
    limit = {"host *": {"max_running": 3, "shared": "yes", "rate_limit": "40/s", "rate_scope": "cluster"}}
    with CountingServer() as server, worker(scene, "-P", "gevent", "-c", "4", "--processes", "2", **limit):
        urls = [f"http://{name}:{server.server_port}/{tag}/stream/0.2" for name in ("localhost", "127.0.0.1")]
        calls = [("in_parallel", client, url, 4) for client in ("httpx", "requests") for url in urls * 2]
        ids = scene.send_each("green", calls)
        top = run(scene.folder, "top", "-C", "client.ini", "--json")
        assert outcomes(scene, ids) == [["ok"] * 4] * 8
        assert server.counts.peaks[tag] == 3
        assert server.host in json.loads(top.stdout)["host_waits"]
        starts = server.counts.starts[tag]
        assert all(later - earlier > 0.1 for earlier, later in pairwise(starts[::10]))


@FULL
@places
@pytest.mark.parametrize("shared", ["max_running", "rate_limit"])
def test_a_narrow_section_keeps_the_limit_that_its_host_shares_with_others(open_scene, place, shared, tag) -> None:
    scene = open_scene("redis", results="redis")
    wide, narrow = {"max_running": 3}, {"rate_limit": "1000/s"}
    if shared == "rate_limit":
        wide, narrow = {"rate_limit": "10/s"}, {"max_running": 20}
    sections = {"host *": {**wide, "shared": "yes"}, "host localhost": narrow}
    with CountingServer() as server, worker(scene, "-P", "gevent", "-c", "4", **sections):
        urls = [f"http://{name}:{server.server_port}/{tag}/stream/0.2" for name in ("localhost", "127.0.0.1")]
        ids = scene.send_each(place, [("in_parallel", "urllib", url, 12) for url in urls])
        assert outcomes(scene, ids) == [["ok"] * 12] * 2
    starts = server.counts.starts[tag]
    if shared == "rate_limit":
        assert starts[-1] - starts[0] > 2.0  # each host alone would need 1.1 s
    else:
        assert server.counts.peaks[tag] == 3


@FULL
def test_a_cluster_wide_count_needs_a_store(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq")
    refused = scene.worker(**{"host *": {"max_running": 4, "running_scope": "cluster"}})
    refused.launch()
    assert refused.wait() == EXIT_CONFIG
    assert "worker.ini:" in refused.output and "[host *]" in refused.output and "store_url" in refused.output


@FULL
def test_the_doctors_section_stops_the_refusals(open_scene: OpenScene, tag: str) -> None:
    scene = open_scene("redis", results="redis")
    with CountingServer(capacity=10) as server:
        with worker(scene, "-P", "gevent", "-c", "2"):
            for _ in range(8):
                outcomes(scene, scene.send("green", "embed", f"{server.url}/{tag}/slow/0.6", 16, count=2))
                outcomes(scene, scene.send("green", "embed", f"{server.url}/{tag}/slow/0.6", 2))
            report = run(scene.folder, "doctor", "-C", "client.ini", "--write", "next.ini")
        file = scene.folder / "next.ini"
        file.write_text(switched_on(file.read_text()))
        assert list(sections_of(file.read_text())) == [f"host {server.host}"], report.stdout
        with worker(scene, "-P", "gevent", "-c", "2", "-C", "next.ini"):
            ids = scene.send("green", "embed", f"{server.url}/{tag}/slow/0.1", 16, count=4)
            assert outcomes(scene, ids) == [None] * 4
