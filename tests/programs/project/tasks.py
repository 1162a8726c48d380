from greenworker import App

app = App("tasks")


@app.task
def add(x, y):
    return x + y


@app.task
def declared(x):
    """Its function is elsewhere."""


@app.task
def constant():
    return 1


def told():
    for name in ("tasks.add", "tasks.declared", "tasks.constant", "tasks.unknown"):
        print(app.prepare(name, (), {}, {}).envelope.headers.get("x-greenworker-project"))


if __name__ == "__main__":
    told()
