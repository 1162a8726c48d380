from greenworker import App

app = App("nested")


@app.task(name="inner")
def inner(x):
    return x * 2


@app.task(name="outer")
def outer(x):
    return inner.delay(x).get(timeout=10) + 1
