"""With ``reuse_connections``, calls share idle connections, and nothing else about them changes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from tests.conftest import skip_or_fail
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.servers import amqp_certificates, trust
from tests.support.servers.keep_alive import KeepAliveServer
from tests.support.worker import Worker

LIBRARIES = ["requests", "httpx", "httpx2"]
libraries = pytest.mark.parametrize("library", LIBRARIES)
places = pytest.mark.parametrize("place", ["green", "child"])


@pytest.fixture(scope="module")
def certificates(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    skip_or_fail(request, amqp_certificates.missing())
    folder = tmp_path_factory.mktemp("reuse") / "certificates"
    trust.make_certificates(folder)
    return folder


@pytest.fixture(scope="module")
def server(certificates: Path) -> Iterator[KeepAliveServer]:
    with KeepAliveServer(certificates) as server:
        yield server


@pytest.fixture(scope="module", params=["gevent", pytest.param("eventlet", marks=pytest.mark.full)])
def scene(
    request: pytest.FixtureRequest, open_module_scene: OpenScene, server: KeepAliveServer, certificates: Path
) -> Iterator[Scene]:
    scene = open_module_scene("redis", results="redis", worker={"reuse_connections": "yes"})
    with worker(scene, server, certificates, "-P", request.param, "-c", "8", "--task-enforce-time-limits"):
        yield scene


def worker(scene: Scene, server: KeepAliveServer, certificates: Path, *arguments: str, name: str = "worker") -> Worker:
    (scene.folder / "project.py").write_text(load_program("connection_reuse/project"))
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, "URL": server.url, "CERTIFICATES": str(certificates)}
    environ |= dict.fromkeys(["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"], str(certificates / "private.pem"))
    return scene.worker(name, app="project:app", arguments=arguments, environ=environ)


def new_path(action: str) -> str:
    return f"/{uuid4().hex}/{action}"


@libraries
@places
def test_calls_share_a_connection_and_nothing_else(scene: Scene, place: str, library: str) -> None:
    first, *later = scene.run(place, "one_after_another", library)
    for answer in later:
        assert answer["connection"] == first["connection"]
        assert not {"authorization", "cookie", "x-customer"} & answer["headers"].keys()
    assert first["connection"] != scene.run(place, "at_import")


@places
@pytest.mark.parametrize(
    ("library", "how"),
    [(each, how) for each in LIBRARIES for how in ("unread", "close", "old")] + [("requests", "wrong length")],
)
def test_a_connection_is_not_offered_after_a_doubtful_call(scene: Scene, place: str, library: str, how: str) -> None:
    before, after = scene.run(place, "after_doubtful_call", library, how)
    assert before != after


def test_a_wrapper_may_pass_the_headers_by_keyword(scene: Scene) -> None:
    first, second = scene.run("green", "under_keyword_wrapper", "requests")
    assert first == second


def test_closing_a_client_closes_its_open_responses(scene: Scene, server: KeepAliveServer) -> None:
    number = scene.run("green", "close_client_with_open_response", "httpx")
    wait_until(lambda: number not in server.open_connections, 10.0)


def test_idle_connections_take_turns_so_that_none_expires_between_bursts(scene: Scene) -> None:
    opened, reused = scene.run("green", "in_turn", "requests")
    assert sorted(reused) == sorted(opened)


@libraries
@places
def test_a_connection_is_not_shared_across_verification_settings(scene: Scene, place: str, library: str) -> None:
    results = scene.run(place, "verification_settings", library)
    assert len(set(results[:3]) - {"refused"}) == 3
    assert results[3:] == ["refused", "refused"]


@libraries
@places
def test_client_certificates_and_proxies_get_no_idle_connection(scene: Scene, place: str, library: str) -> None:
    assert len(set(scene.run(place, "with_client_certificate", library))) == 3
    assert scene.run(place, "through_proxy", library) == "refused"


@libraries
@places
def test_a_connection_that_has_logged_in_stays_with_its_client(
    scene: Scene, server: KeepAliveServer, place: str, library: str
) -> None:
    steps, others = scene.run(place, "with_login", library)
    [logged_in] = set(steps)
    assert logged_in not in others
    wait_until(lambda: logged_in not in server.open_connections)


@pytest.mark.parametrize("how", ["timeout", "abandoned", "hints", "limit"])
@libraries
@places
def test_an_unfinished_call_closes_its_connection(scene: Scene, place: str, library: str, how: str) -> None:
    before, after = scene.run(place, "unfinished", library, how, soft_time_limit=1 if how == "limit" else None)
    assert after["connection"] != before
    assert "late" not in after


@libraries
@places
def test_a_connection_that_the_server_has_closed_is_replaced(
    scene: Scene, server: KeepAliveServer, place: str, library: str
) -> None:
    path = new_path("last")
    closed = scene.folder / uuid4().hex
    result = scene.call(place, "after_server_has_closed", library, path, str(closed))
    wait_until(lambda: server.requests[path] and server.last_used not in server.open_connections)
    closed.touch()
    before, after = result.get(timeout=20)
    assert after != before


@libraries
@places
def test_bytes_beyond_a_response_do_not_reach_the_next_call(scene: Scene, place: str, library: str) -> None:
    assert scene.run(place, "after_surplus", library) == [204, 200, 204, 200]


@libraries
@places
def test_no_request_is_repeated(scene: Scene, server: KeepAliveServer, place: str, library: str) -> None:
    path = new_path("drop")
    assert scene.run(place, "dropped", library, path) == "failed"
    assert server.requests[path] == 1


@libraries
@places
def test_what_the_project_has_chosen_is_left_alone(scene: Scene, place: str, library: str) -> None:
    shared, own = scene.run(place, "chosen_by_project", library)
    assert len({shared, *own}) == 1 + len(own)


def test_a_global_session_keeps_its_connection_through_a_lull(scene: Scene) -> None:
    before, of_others, after = scene.run("green", "session_after_lull")
    assert before == after != of_others


def test_a_client_keeps_its_limit_and_serves_in_order(scene: Scene, server: KeepAliveServer) -> None:
    assert len(set(scene.run("green", "limited_and_plain"))) == 1
    paths = [new_path("held") for _ in range(3)]
    results = [scene.call("green", "limited", None, path, 20) for path in paths[:2]]
    wait_until(lambda: server.requests[paths[0]] and server.requests[paths[1]])
    assert "all 2 connections were busy for 0.05 s" in scene.run("green", "limited", None, "/", 0.05)
    results.append(scene.call("green", "limited", None, paths[2], 20))
    server.release(paths[0])
    wait_until(lambda: server.requests[paths[2]])
    for path in paths:
        server.release(path)
    first, second, third = (result.get(timeout=20) for result in results)
    assert first == third != second


@libraries
def test_a_forked_process_gets_none_of_the_connections(scene: Scene, library: str) -> None:
    before, in_fork, _ = scene.run("child", "after_fork", library)
    assert in_fork != before


@pytest.mark.parametrize(("library", "bound"), [("requests", "MAX_IDLE"), ("httpx", "FILES_PER_IDLE")])
@places
def test_idle_connections_are_bounded_and_closed_when_traffic_ends(
    scene: Scene, server: KeepAliveServer, place: str, library: str, bound: str
) -> None:
    path = new_path("held")
    result = scene.call(place, "burst", library, path, 10, bound)
    wait_until(lambda: server.requests[path] == 10)
    server.release(path)
    connections, idle = result.get(timeout=20)
    assert len(connections) == 10
    assert 0 < idle <= 3
    wait_until(lambda: server.open_connections.isdisjoint(connections))
    wait_until(lambda: scene.run(place, "sweepers") == 0)


@pytest.mark.full
def test_connections_are_not_shared_by_default(
    open_scene: OpenScene, server: KeepAliveServer, certificates: Path
) -> None:
    scene = open_scene("redis", results="redis")
    with worker(scene, server, certificates):
        for library in LIBRARIES:
            assert len({answer["connection"] for answer in scene.run("green", "one_after_another", library)}) == 3


@pytest.mark.full
@pytest.mark.parametrize("library", LIBRARIES[:2])
def test_two_workers_deliver_once_in_children_and_in_green_threads(
    open_scene: OpenScene, server: KeepAliveServer, certificates: Path, library: str
) -> None:
    scene = open_scene("redis", results="redis", worker={"reuse_connections": "yes"})
    pids_by_connection: dict[int, list[int]] = {}

    def deliver_batch() -> set[int]:
        """Return the processes in which a connection has served several tasks so far."""
        customers = [f"{uuid4().hex}-{number}" for number in range(40)]
        results = [scene.call("deliver", library, customer) for customer in customers]
        for customer, result in zip(customers, results, strict=True):
            connection, authorization, pid = result.get(timeout=60)
            assert authorization == customer
            assert server.requests[f"/{customer}/slow"] == (2 if customer.endswith("7") else 1)  # those retry
            pids_by_connection.setdefault(connection, []).append(pid)
        assert all(len(set(pids)) == 1 for pids in pids_by_connection.values())
        return {pids[0] for pids in pids_by_connection.values() if len(pids) > 1}

    green = worker(scene, server, certificates, "--thread-safe", "-c", "4", name="green")
    with worker(scene, server, certificates), green:
        wait_until(lambda: deliver_batch() > {green.pid}, timeout=120)
