from shop import add, app, double, flaky, once


def test_eager(eager_app):
    result = add.delay(1, 2)
    assert app.AsyncResult(result.id).get(timeout=5) == 3
    assert double.delay(2).get() == 4
    assert flaky.delay().get() == 2
    assert once.delay().get() == "once"


def test_enqueued(assert_enqueued):
    add.delay(1, 2)
    assert_enqueued(add, args=[1, 2])


def test_worker(greenworker_worker):
    assert add.delay(1, 2).get(timeout=5) == 3
