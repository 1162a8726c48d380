from greenworker import App

app = App("shop")


@app.task
def add(x, y):
    return x + y


@app.task
def send_mail(address, *, subject):
    raise OSError("no mail server in tests")
