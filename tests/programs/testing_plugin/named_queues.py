import pytest

from greenworker import App

app = App("queues")


@app.task(queue="mail")
def own():
    return "own"


@app.task(bind=True, default_retry_delay=0)
def retried(self):
    if self.request.retries < 2:
        raise self.retry()
    return self.request.retries


@pytest.fixture
def greenworker_app():
    return app


def test_it(greenworker_worker):
    assert own.delay().get(timeout=5) == "own"
    assert retried.delay().get(timeout=5) == 2
