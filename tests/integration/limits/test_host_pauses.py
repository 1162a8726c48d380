"""``[host PATTERN]`` with ``obey_retry_after``, and with a list of rates, as the server sees them."""

from __future__ import annotations

from typing import NamedTuple
from uuid import uuid4

import pytest

from tests.support import speed
from tests.support.programs import load_program
from tests.support.scene import Scene
from tests.support.servers.counting import CountingServer

pytestmark = pytest.mark.full

PAUSE = 2


class Site(NamedTuple):
    """Two workers, of which the second has the queue ``second``. The hosts are named for their sections."""

    scene: Scene
    cluster: CountingServer
    own: CountingServer
    ignoring: CountingServer
    listed: CountingServer
    own_listed: CountingServer

    def refuse(self, server, client="requests", place="green"):
        """Have the first worker make a call that is refused, and return when that arrived."""
        tag = uuid4().hex
        self.scene.call(place, "in_parallel", client, f"{server.url}/{tag}/busy/0?{PAUSE}", 1).get(30, propagate=False)
        return server.counts.starts[tag][0]

    def call(self, server, count=1, queues=("celery",)):
        """Return when the calls arrived."""
        tag = uuid4().hex
        url = f"{server.url}/{tag}/slow/0"
        for result in [self.scene.call("green", "in_parallel", "urllib", url, count, queue=each) for each in queues]:
            assert result.get(60) == ["ok"] * count
        return server.counts.starts[tag]


@pytest.fixture(scope="module", params=["redis", "postgresql"])
def site(request, open_module_scene):
    with (
        CountingServer() as cluster,
        CountingServer() as own,
        CountingServer() as ignoring,
        CountingServer() as listed,
        CountingServer() as own_listed,
    ):
        scene = open_module_scene("rabbitmq", results="redis")
        store = open_module_scene(request.param).url
        sections = {
            "worker": {"concurrency": 4, "children": 1},
            "cluster": {"store_url": store},
            "host 127.*": {"obey_retry_after": "yes"},
            f"host {cluster.host}": {"max_running": 5, "rate_limit": "10/s", "rate_scope": "cluster"},
            f"host {ignoring.host}": {"max_running": 5, "obey_retry_after": "no"},
            f"host {listed.host}": {"rate_limit": "20/s, 10/3s", "rate_scope": "cluster"},
            f"host {own_listed.host}": {"rate_limit": "20/s, 10/3s"},
        }
        (scene.folder / "project.py").write_text(load_program("host_limits/project"))
        options = {"app": "project:app", "environ": {"BROKER": scene.url, "BACKEND": scene.results_url}, **sections}
        with scene.worker(**options), scene.worker("second", arguments=("-Q", "second"), **options):
            yield Site(scene, cluster, own, ignoring, listed, own_listed)


@pytest.mark.parametrize(
    ("client", "place"),
    [
        *((each, "child") for each in ("requests", "geventhttpclient")),
        *((each, "green") for each in ("requests", "urllib", "httpx", "httpx-async", "aiohttp", "geventhttpclient")),
    ],
)
def test_a_refusal_holds_the_next_call(site, client, place):
    refused_at = site.refuse(site.own, client, place)
    [called_at] = site.call(site.own)
    assert called_at - refused_at >= PAUSE
    speed.at_most(called_at - refused_at, PAUSE + 1, "seconds until the next call")


def test_with_the_scope_of_a_worker_the_others_go_on(site):
    refused_at = site.refuse(site.own)
    [called_at] = site.call(site.own, queues=["second"])
    speed.at_most(called_at - refused_at, PAUSE - 0.1, "seconds until another worker calls")
    site.call(site.own)


def test_a_cluster_waits_together_and_then_keeps_its_rate(site):
    refused_at = site.refuse(site.cluster)
    starts = site.call(site.cluster, 11, ["second"])
    assert starts[0] - refused_at >= PAUSE - 0.01
    assert starts[-1] - starts[0] > 0.7


def test_a_section_that_does_not_obey_and_other_hosts_are_not_held(site):
    site.refuse(site.own)
    refused_at = site.refuse(site.ignoring)
    [called_at] = site.call(site.ignoring)
    speed.at_most(called_at - refused_at, PAUSE / 2, "seconds until the next call")
    site.call(site.own)


@pytest.mark.parametrize(("host", "queues"), [("listed", ["celery", "second"]), ("own_listed", ["celery", "celery"])])
def test_every_rate_of_a_list_holds(site, host, queues):
    starts = site.call(getattr(site, host), 12, queues)
    assert min(later - first for first, later in zip(starts, starts[10:], strict=False)) > 2.8
    speed.at_most(starts[-1] - starts[0], 8.0, "seconds for 24 calls")
