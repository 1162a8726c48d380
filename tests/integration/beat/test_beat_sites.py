"""Two sites of one Celery project share a broker, and each has its own queue and -B."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from tests.support.polling import wait_until
from tests.support.projects.sites import celery_site_worker, site_worker
from tests.support.scene import OpenScene, Scene

pytestmark = pytest.mark.full

ENTRY = {"task": "sites.mark", "schedule": 1}


def settings_of(site: str, how: str) -> dict[str, Any]:
    if how == "options":
        return {"beat_schedule": {"tick": {**ENTRY, "options": {"queue": site}}}}
    routing = {"task_routes": {"sites.*": {"queue": site}}} if how == "routes" else {"task_default_queue": site}
    return {"beat_schedule": {"tick": ENTRY}, **routing}


def runs(scene: Scene) -> Counter[str]:
    return Counter(line["site"] for line in scene.journal.lines())


@pytest.mark.parametrize(
    ("make_worker", "how"),
    [(celery_site_worker, "default"), (site_worker, "default"), (site_worker, "routes"), (site_worker, "options")],
)
@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
def test_both_sites_get_their_periodic_task(open_scene: OpenScene, broker: str, make_worker: Any, how: str) -> None:
    scene = open_scene(broker)
    east, west = (
        make_worker(scene, "-B", "-Q", site, name=site, settings=settings_of(site, how), SITE=site)
        for site in ("east", "west")
    )
    with east, west:
        wait_until(lambda: min(runs(scene)["east"], runs(scene)["west"]) >= 3, 30.0, "both sites' tasks")
    assert max(Counter(scene.ids("ran")).values()) == 1, "the sites may share a result backend"


@pytest.mark.parametrize("releases", [("", ""), ("0.12.0", ""), ("", "0.12.0")])
@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
def test_one_site_sends_once_whatever_its_workers_consume(
    open_scene: OpenScene, broker: str, releases: tuple[str, str]
) -> None:
    scene = open_scene(broker)
    first, second = (
        site_worker(scene, "-B", "-Q", queue, name=queue, release=release, settings=settings_of("east", "routes"))
        for queue, release in zip(("mail", "reports"), releases, strict=True)
    )
    with first:
        first.wait_for_line("Beat: sent")
        with second:
            second.wait_for_line("this one stands by")
            first.wait_for_line("Beat: sent", count=first.output.count("Beat: sent") + 5)
            assert "Beat: sent" not in second.output
            assert first.stop() == 0
            second.wait_for_line("Beat: sent", count=2)
    assert scene.waiting("east") == (first.output + second.output).count("Beat: sent")
