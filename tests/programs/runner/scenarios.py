"""Tests for the runner to select from."""

import pytest

BROKERS = ["redis", "rabbitmq", "sqlite"]
brokers = pytest.mark.parametrize("broker", BROKERS)
full = pytest.mark.full


@pytest.fixture(scope="module", params=[f"{broker} {where}" for broker in BROKERS for where in ("green", "process")])
def worker():
    pass


@full
@pytest.mark.parametrize("library", ["redis", "httpx"])
def test_shared(worker, library):
    pass


@full
@brokers
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
@pytest.mark.parametrize("length", ["short", "long"])
def test_promise(broker, pool, length):
    pass


@pytest.mark.environment("seed")
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=full) for seed in range(1, 9))])
def test_seeded(seed):
    pass


@full
@brokers
@pytest.mark.every_environment
def test_whole(broker):
    pass


@pytest.mark.scale
def test_huge():
    pass
