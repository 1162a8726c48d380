from shop.tasks import app


@app.task(unique="by args for 1h")
def report(day):
    pass


def test_it(assert_enqueued):
    assert report.delay(1) == report.delay(1) != report.delay(2)
    assert_enqueued(report, args=[1], count=1)
    assert_enqueued(report, count=2)
