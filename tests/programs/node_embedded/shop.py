from greenworker import App

app = App("shop")
app.discount = 0.0


@app.control_command
def set_discount(node, percent: float):
    app.discount = percent
    return {"ok": f"{node.hostname} gives {percent} %"}


@app.inspect_command
def discount(node):
    return app.discount


@app.task
def add(x, y):
    return x + y
