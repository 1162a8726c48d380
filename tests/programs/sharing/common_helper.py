"""Two tasks take turns, and each passes its own client, which no global leads to, to the same function."""

import itertools
import time

from greenworker.watch.shared_state.examination import Examiner
from greenworker.watch.shared_state.source import ProjectCode


class Client:
    token = ""


def call(client, customer):
    client.token = customer
    time.sleep(0.002)
    return client.token


clients = {task: itertools.cycle([Client()]) for task in ("mail", "billing")}
examiner = Examiner(ProjectCode([__name__]))
found = set()
for number in range(5):
    for task, own_clients in clients.items():
        with examiner.examining(task, is_warm=number > 0):
            call(next(own_clients), f"customer {number}")
        found.update((task, hazard.expression) for hazard in examiner.result.hazards)
assert found == {("mail", "client.token"), ("billing", "client.token")}, found
