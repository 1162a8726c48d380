from documented.tasks import app

from greenworker.bootsteps import ConsumerStep, StartStopStep
from greenworker.consumer.actor import Actor
from greenworker.consumer.backlog import Backlog
from greenworker.consumer.strategy import DefaultStrategy
from greenworker.control.node import Node
from greenworker.execution.request import Request

seen = {}  # what the worker has handed to the classes below


class Opening(StartStopStep):
    name = "opening"
    before = "pool"

    def make(self, worker):
        seen["worker"] = worker
        return self

    def start(self, *worker):
        pass

    def stop(self, *worker):
        pass


class Rotation(ConsumerStep):
    name = "rotation"
    after = "connection"

    def create(self, consumer):
        consumer.cluster.topics["rotate"] = self.rotate

    def rotate(self, action):
        seen["rotated"] = action


class Announce(Actor):
    interval = 30.0

    def __init__(self, consumer):
        super().__init__(consumer)
        seen["consumer"] = consumer

    def start(self):
        seen["announced"] = (self.consumer.parts.hostname, self.consumer.parts.pool.busy)

    def act(self):
        parts = self.consumer.parts
        parts.pool_size.set_ceiling(500)
        parts.pool_size.set_ceiling(None)
        seen["snapshot"] = parts.loop_watch.snapshot(), parts.loop_watch.running()

    def stop(self):
        pass

    def info(self):
        return {"announced": len(seen["announced"])}


class Scale(Backlog):
    def measured(self, gauges):
        seen["gauges"] = [gauges.depths, gauges.ages, gauges.pressure]


class Marked(Request):
    def context(self, hostname):
        context = super().context(hostname)
        context.headers = {**context.headers, "marked": "by its request"}
        return context


class Noting(DefaultStrategy):
    def __call__(self, message, delivery):
        seen["delivered"] = message.task
        super().__call__(message, delivery)


@app.control_command
def set_discount(node: Node, percent: float) -> dict[str, str]:
    """Lower all prices from now on."""
    return {"ok": f"{node.hostname} gives {percent} %"}


@app.inspect_command
def given(node: Node) -> list[str]:
    """What the worker has handed to the classes above."""
    return sorted(seen)


@app.inspect_command
def missing(node: Node, owner: str, names: list[str]) -> list[str]:
    """Those of the names that ``owner`` does not have, such as ``parts.pool`` of the consumer."""
    owners = {"node": node, **seen}
    return [name for name in names if not _has(owners[owner], name.split("."))]


def _has(owner, path):
    for name in path:
        if not hasattr(owner, name):
            return False
        owner = getattr(owner, name)
    return True
