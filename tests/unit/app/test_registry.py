"""The number of tasks that reports print."""

from greenworker import App


def test_celerys_own_tasks_are_not_counted() -> None:
    app = App("shop", set_as_current=False)
    before = app.tasks.own_count()
    for name in "shop.add", "celery.starmap":
        app.task(name=name)(lambda: None)
    assert f"({before + 1} registered)" in app.tasks.unknown("mail")
