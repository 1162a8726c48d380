from shop.tasks import app

BY_CUSTOMER = "per argument customer"
runs = []


@app.task(bind=True, ordered=BY_CUSTOMER, pause_after=f"9 failures in 1m {BY_CUSTOMER}", give_up_after="5d")
def deliver(self, customer, number):
    runs.append((customer, number))
    if number == 0 and not self.request.retries:
        raise self.retry(countdown=0.3)
    return number


def numbers_of(customer):
    return [number for each, number in runs if each == customer]


def test_enqueued(assert_enqueued):
    deliver.delay("enqueued", 1)
    assert_enqueued(deliver, args=["enqueued", 1], count=1)


def test_eager(eager_app):
    assert [deliver.delay("eager", number).get() for number in range(3)] == [0, 1, 2]
    assert numbers_of("eager") == [0, 0, 1, 2]


def test_worker(greenworker_worker):
    results = [deliver.delay("worker", number) for number in range(3)]
    assert results[-1].get(timeout=20) == 2
    assert numbers_of("worker") == [0, 0, 1, 2]
