"""Two tasks take turns, and each passes its own client, which no global leads to, to the same function."""

import itertools
import time

from celery import Celery

from greenworker.watch.celery_runs import CeleryWatch

app = Celery(fixups=())
watch = CeleryWatch(in_tests=False)


class Client:
    token = ""


def call(client, customer):
    client.token = customer
    time.sleep(0.002)
    return client.token


clients = {task: itertools.cycle([Client()]) for task in ("mail", "billing")}


@app.task(name="mail")
def mail(customer):
    call(next(clients["mail"]), customer)


@app.task(name="billing")
def billing(customer):
    call(next(clients["billing"]), customer)


for number in range(5):
    for task in mail, billing:
        task.apply([f"customer {number}"]).get()
found = {(hazard.task, hazard.expression) for hazard in watch.hazards.all()}
assert found == {("mail", "client.token"), ("billing", "client.token")}, found
