from greenworker import App, signals

app = App("broken")


@app.task(name="broken.add", bind=True, max_retries=1, default_retry_delay=0)
def add(self, x, y):
    if not self.request.retries:
        raise self.retry()
    inner.delay()
    return x + y


@app.task(name="broken.inner")
def inner():
    pass


def raises(**kwargs):
    raise ValueError(f"receiver of {kwargs['signal'].name}")


def leaves(**kwargs):
    raise SystemExit(f"receiver of {kwargs['signal'].name}")


for name in signals.__all__:
    if name != "Signal":
        getattr(signals, name).connect(raises)
        if name.startswith("task_"):
            getattr(signals, name).connect(leaves)
