from greenworker import App, shared_task

app = App("shop")
other = App("other", set_as_current=False)


@app.task
def add(x, y=0):
    return x + y


@other.task(name="other.add")
def add_there(x):
    return x


@shared_task
def shared(x):
    return x


class Doubling(app.Task):
    def run(self, x):
        return 2 * x


doubled = app.register_task(Doubling)
made = [app.task(name=f"shop.{word}")(lambda x, word=word: word * x) for word in ("a", "b")]
