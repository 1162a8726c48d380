from greenworker import App

app = App("shop")


@app.task(name="shop.add", queue="sums")
def add(x, y, z=0):
    return x + y + z


@app.task(name="shop.forget", ignore_result=True)
def forget():
    pass
