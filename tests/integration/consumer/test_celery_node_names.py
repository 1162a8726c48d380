"""A Celery project's node has Celery's name unless that is taken, and keeps its state under either name."""

from __future__ import annotations

import signal
import socket

import pytest
from celery.utils.nodenames import worker_direct

from tests.support.polling import wait_until
from tests.support.projects.sites import celery_site_worker, site_worker
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker

HOST = socket.gethostname()
CELERY_NAME, OWN_NAME = f"celery@{HOST}", f"greenworker@{HOST}"
DIRECT = {"worker_direct": True}
TIMEOUT = 20.0
FULL = pytest.mark.full


def paused(scene: Scene, name: str) -> list[str]:
    queues = scene.client.control.inspect([name], timeout=TIMEOUT).active_queues()[name]
    return [queue["name"] for queue in queues if queue["paused"]]


def send_direct(scene: Scene, name: str) -> str:
    return scene.celery.send_task("sites.mark", queue=worker_direct(name)).id


@pytest.mark.parametrize("make", [site_worker, pytest.param(celery_site_worker, marks=FULL)])
@pytest.mark.parametrize(("flags", "name"), [([], CELERY_NAME), pytest.param(["-n", "web"], "celery@web", marks=FULL)])
def test_commands_and_the_pid_file_use_celerys_name(make, flags: list[str], name: str, open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    control = scene.celery.control
    with make(scene, *flags, "-Q", "celery,mail", f"--pidfile={scene.folder}/%n.pid", named=False):
        assert [file.name for file in scene.folder.glob("*.pid")] == ["celery.pid"]
        assert control.cancel_consumer("mail", destination=[name], reply=True, timeout=TIMEOUT)

        def queues() -> list[str]:
            return [queue["name"] for queue in control.inspect([name], timeout=TIMEOUT).active_queues()[name]]

        wait_until(lambda: queues() == ["celery"], state=queues)
        assert control.ping(timeout=TIMEOUT, limit=1) == [{name: {"ok": "pong"}}]


@FULL
@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("from sites import app", "celery"),
        ("from sites import app  # served by greenworker", "celery"),
        ("from own import app", "greenworker"),
    ],
)
def test_the_files_have_the_nodes_name_whatever_the_source_suggests(
    source: str, name: str, open_scene: OpenScene
) -> None:
    scene = open_scene("redis")
    site_worker(scene)  # writes the project
    files = {"entry.py": source, "own.py": f"from greenworker import App\napp = App('own', broker={scene.url!r})"}
    flags = ["-P", "threads", "--pidfile=%n.pid", "--logfile=%n%I.log"]
    with Worker(
        scene.folder, app="entry:app", files=files, arguments=flags, environ={"BROKER": scene.url}, named=False
    ):
        assert [file.name for file in scene.folder.glob("*.pid")] == [f"{name}.pid"]
        task_id = scene.celery.send_task("sites.unknown").id
        log = scene.folder / f"{name}.log"
        wait_until(lambda: log.exists() and task_id in log.read_text(), what="the error in the log")


@FULL
@pytest.mark.parametrize("broker", ["rabbitmq", "redis"])
@pytest.mark.parametrize(
    ("flags", "name", "own_name"), [([], CELERY_NAME, OWN_NAME), (["-n", "web"], "celery@web", f"web@{HOST}")]
)
def test_beside_celery_the_worker_has_its_own_name_for_one_start(
    broker: str, flags: list[str], name: str, own_name: str, open_scene: OpenScene
) -> None:
    scene = open_scene(broker)
    worker = site_worker(scene, *flags, named=False, settings=DIRECT, SITE="ours")
    with celery_site_worker(scene, *flags, named=False, settings=DIRECT, SITE="theirs"), worker:
        worker.wait_for_line(f"a node named '{name}' is already running.* is called {own_name} until")
        worker.wait_for_line(f"^{own_name} ready")
        ids = [send_direct(scene, name) for _ in range(20)]
        assert {line["site"] for line in scene.wait_notes(len(ids), *ids)} == {"theirs"}
        scene.client.control.pause("celery", destination=[own_name], reply=True, timeout=TIMEOUT)

    left_behind = send_direct(scene, own_name)
    with worker:
        worker.wait_for_line(f"^{name} ready")
        assert paused(scene, name) == ["celery"]
        scene.wait_notes(2, left_behind, send_direct(scene, name))


@FULL
def test_what_0_12_0_has_stored_under_the_old_name_is_found(open_scene: OpenScene) -> None:
    """Two sites share the state directory, and one's worker is killed during an early-acked task."""
    scene, other_site = open_scene("redis"), open_scene("rabbitmq")
    other_site.folder = scene.folder
    with site_worker(other_site, "-Q", "celery,mail", named=False, release="0.12.0"):
        other_site.client.control.pause("celery", destination=[OWN_NAME], reply=True, timeout=TIMEOUT)
    with site_worker(scene, "-Q", "celery,mail", named=False, release="0.12.0", settings=DIRECT) as old:
        scene.client.control.pause("mail", destination=[OWN_NAME], reply=True, timeout=TIMEOUT)
        scene.celery.control.revoke("revoked", destination=[OWN_NAME], reply=True, timeout=TIMEOUT)
        scene.celery.control.rate_limit("sites.mark", "7/s", destination=[OWN_NAME], reply=True, timeout=TIMEOUT)
        lost = scene.celery.send_task("sites.long_early").id
        scene.wait_notes(1, lost)
        old.kill()
    left_behind = send_direct(scene, OWN_NAME)

    with (
        site_worker(scene, "-Q", "celery,mail", named=False, settings=DIRECT) as new,
        site_worker(scene, "-Q", "celery", named=False, name="neighbor", settings={"broker_url": other_site.url}),
    ):
        new.wait_for_line(rf"{lost}\] is lost")
        new.wait_for_line("rate_limit = 7/s, set by remote control")
        assert paused(scene, CELERY_NAME) == ["mail"]
        assert scene.celery.control.inspect([CELERY_NAME], timeout=TIMEOUT).revoked() == {CELERY_NAME: ["revoked"]}
        scene.wait_notes(1, left_behind)
        assert other_site.celery.control.ping([CELERY_NAME], timeout=TIMEOUT)
    with site_worker(other_site, "-Q", "celery,mail", named=False):
        assert paused(other_site, CELERY_NAME) == ["celery"]


@FULL
@pytest.mark.parametrize("names", [[CELERY_NAME], [CELERY_NAME, f"celery-2@{HOST}"]])
def test_a_reload_keeps_the_names_and_the_state(names: list[str], open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    flags = ["--processes", str(len(names)), "--pidfile=%n.pid"]
    with site_worker(scene, *flags, named=False, settings=DIRECT) as service:
        service.wait_for_line("worker processes are ready")
        assert (scene.folder / "celery.pid").read_text() == f"{service.pid}\n"
        scene.client.control.pause("celery", destination=names[-1:], reply=True, timeout=TIMEOUT)
        service.send(signal.SIGHUP)
        service.wait_for_line("runs generation 2 as celery", 60.0, count=len(names))
        wait_until(lambda: {name for reply in scene.celery.control.ping() for name in reply} == set(names))
        assert [paused(scene, name) for name in names] == [[]] * (len(names) - 1) + [["celery"]]
        scene.wait_notes(len(names), *(send_direct(scene, name) for name in names))


@FULL
def test_an_installed_service_keeps_its_name(open_scene: OpenScene) -> None:
    with site_worker(open_scene("redis"), named=False, GREENWORKER_INSTANCE="shop") as worker:
        worker.wait_for_line(f"^shop@{HOST} ready")
