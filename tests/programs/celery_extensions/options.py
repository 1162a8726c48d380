import json
import os

from celery import Celery, bootsteps, signals
from click import Option

app = Celery("proj", broker=os.environ.get("BROKER"))
app.user_options["worker"].add(Option(["--shard"], type=int, default=1))
app.user_options["worker"].add(Option(["--careful"], is_flag=True))
app.user_options["preload"].add(Option(["-Z", "--template"], default="plain"))
SHOWN = ("shard", "careful", "template", "concurrency", "loglevel", "time_limit", "without_gossip")


def show(where, options, names=SHOWN):
    os.write(1, f"seen by {where}: {json.dumps([options[name] for name in names])}\n".encode())


@signals.user_preload_options.connect
def preload(options, **kwargs):
    show("preload", options, sorted(options))


@signals.celeryd_init.connect
def init(options, **kwargs):
    show("celeryd_init", options, (*SHOWN, "queues"))


class WorkerStep(bootsteps.Step):
    def __init__(self, parent, **options):
        show("worker step", options)


class ConsumerStep(bootsteps.Step):
    def __init__(self, parent, **options):
        show("consumer step", options)


app.steps["worker"].add(WorkerStep)
app.steps["consumer"].add(ConsumerStep)
