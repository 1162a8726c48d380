from greenworker import App

app = App("inside")


@app.task(name="inside.ping")
def ping(node):
    return app.control.ping([node], timeout=20)
