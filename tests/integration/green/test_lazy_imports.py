"""Python 3.15's lazy imports work in concurrent green tasks, and the worker triggers none itself."""

import sys

import pytest

from tests.support.programs import load_program
from tests.support.worker import Worker

pytestmark = pytest.mark.skipif(sys.version_info < (3, 15), reason="older versions have no lazy imports")

SLOW = "import time\ntime.sleep(0.5)\nPRICE = 2\n"
NAMED_POOL = pytest.param(["-P", "gevent"], id="named pool", marks=pytest.mark.full)
FILES = {
    "shop.py": load_program("lazy_imports/shop"),
    "slow.py": SLOW,
    "slow_package/__init__.py": "",
    "slow_package/part.py": SLOW,
    "unused.py": "import traceback\nprint('The unused module was imported', *traceback.format_stack(), flush=True)\n",
    "circle.py": f"{SLOW}lazy from shop import endless\n",
    "remote_settings.py": load_program("lazy_imports/remote_settings"),
    "discounts.py": load_program("lazy_imports/discounts"),
}


@pytest.fixture(scope="module", params=[pytest.param([], id="own pool"), NAMED_POOL])
def shop(open_module_scene, request):
    scene = open_module_scene("redis", results="redis")
    (scene.folder / "slow_package").mkdir()
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url}
    ini = {"worker": {"concurrency": 20, "time_breakdown": "no"}, "task green.*": {"isolation": "green"}}
    with Worker(scene.folder, app="shop", ini=ini, files=FILES, environ=environ, arguments=request.param) as worker:
        yield scene.celery, worker


def test_tasks_wait_for_a_module_that_another_is_loading(shop):
    celery, _ = shop
    assert not celery.send_task("green.is_traced").get(60)  # otherwise every task pays, at each switch
    results = [celery.send_task("green.price") for _ in range(20)]
    assert [each.get(60, propagate=False) for each in results] == [4] * 20


def test_a_real_cycle_is_still_an_error(shop):
    celery, _ = shop
    assert isinstance(celery.send_task("green.circle").get(60, propagate=False), ImportError)


def test_tasks_share_a_name_whose_module_has_to_fetch_it(shop):
    celery, _ = shop
    results = [celery.send_task("green.discount") for _ in range(20)]
    assert [each.get(60, propagate=False) for each in results] == [3] * 20


def test_the_worker_imports_nothing_that_tasks_have_not_used(shop):
    celery, worker = shop
    for _ in range(10):
        assert celery.send_task("child.price").get(60) == 4
    assert "The unused module was imported" not in worker.output
