from shop.tasks import add, send_mail


def test_it(assert_enqueued):
    add.delay(1, (2, 3))
    assert_enqueued(add, args=(1, (2, 3)), count=1)
    assert_enqueued("shop.tasks.send_mail", count=0)
    assert_enqueued(send_mail, kwargs={"subject": "Hello"})
