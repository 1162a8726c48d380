"""A Django project's tests that use greenworker's fixtures."""

import pytest
from shop.tasks import echo

from tests.support.polling import wait_until


def test_enqueued(assert_enqueued):
    echo.enqueue(1, to="ann")
    assert_enqueued(echo, args=[1], kwargs={"to": "ann"}, count=1)
    with pytest.raises(AssertionError, match="was sent 0 time"):
        assert_enqueued(echo, args=[2])


def test_eager(eager_app):
    result = echo.enqueue(1)
    result.refresh()
    assert result.return_value == [[1], {}]


@pytest.mark.parametrize("queue", ["default", "mail"])
def test_worker(greenworker_worker, queue):
    result = echo.using(queue_name=queue).enqueue(1)
    wait_until(lambda: result.refresh() or result.is_finished, timeout=30)
    assert result.return_value == [[1], {}]
