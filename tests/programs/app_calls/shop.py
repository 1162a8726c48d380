from greenworker import App, Task

app = App("shop")


@app.task(name="shop.add")
def add(x, y, z=0):
    return x + y + z


@app.task(name="shop.fail")
def fail(text):
    raise ValueError(text)


@app.task(name="shop.log_in")
def log_in(user, password):
    raise PermissionError(f"{user} cannot log in with {password}")


@app.task(name="shop.flaky", bind=True, default_retry_delay=0, max_retries=2)
def flaky(self: Task, failures):
    if self.request.retries < failures:
        raise self.retry()
    return self.request.retries


@app.task(name="shop.auto", autoretry_for=(KeyError,), retry_kwargs={"countdown": 0}, max_retries=1)
def auto():
    raise KeyError("always")


@app.task(name="shop.soft", bind=True, default_retry_delay=0)
def soft(self: Task):
    if self.request.retries == 0:
        self.retry(throw=False)
        return "sent the next try"
    return "next try"


@app.task(name="shop.parent", bind=True)
def parent(self: Task):
    return [self.request.id, add.delay(1, 1).id]


@app.task(name="shop.lineage", bind=True)
def lineage(self: Task):
    return [self.request.root_id, self.request.parent_id, self.request.called_directly, self.request.delivery_info]


@app.task(name="shop.outer")
def outer():
    return lineage.delay().id


@app.task(name="shop.progress", bind=True)
def progress(self: Task):
    self.update_state(state="PROGRESS", meta={"done": 1})
    return app.AsyncResult(self.request.id).id == self.request.id
