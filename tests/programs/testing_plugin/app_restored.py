import asyncio

from shop.tasks import add, app


def settings_of_its_own():
    return app.settings.broker.url == ("amqp://nowhere.invalid//",) and not app.settings.task.always_eager


def test_worker(greenworker_worker):
    assert add.delay(1, 2).get(timeout=5) == 3
    assert not settings_of_its_own()


def test_after_worker():
    assert settings_of_its_own()
    assert app.run_coroutine(asyncio.sleep(0, "run here")) == "run here"


def test_eager(eager_app):
    assert add.delay(1, 2).get() == 3


def test_after_eager():
    assert settings_of_its_own()


def test_recorded(assert_enqueued):
    add.delay(1, 2)
    assert len(assert_enqueued.messages) == 1
    assert_enqueued.clear()
    assert_enqueued(add, count=0)


def test_after_recorded():
    assert settings_of_its_own()
