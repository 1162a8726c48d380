from greenworker import App, Task


class Tenant(Task):
    def apply_async(self, args=None, kwargs=None, **options):
        headers = {**(options.pop("headers", None) or {}), "tenant": "acme"}
        return super().apply_async(args, kwargs, headers=headers, **options)


class Traced(App):
    def send_task(self, name, args=None, kwargs=None, **options):
        headers = {**(options.pop("headers", None) or {}), "trace": name}
        return super().send_task(name, args, kwargs, headers=headers, **options)


app = Traced("shop", task_cls=Tenant)


def tell(word, headers):
    print(f"ran {word} {headers.get('tenant')} {headers.get('trace')}\n", end="", flush=True)


@app.task(bind=True)
def note(self, word, *more):
    tell(word, self.request.headers)
    return "next"


@app.task(bind=True)
def retried(self, *args):
    if self.request.retries == 0:
        self.retry(countdown=0)
    tell("retry", self.request.headers)


@app.task
def fails():
    app.bulk([(note, ["bulk"])])
    raise ValueError


app.schedule("often", note.s("beat"), 1)
