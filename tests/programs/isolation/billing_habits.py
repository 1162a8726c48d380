"""More tasks for ``billing``, to whose source this is appended. A stored verdict on them could be trusted too far."""

import os
import sys
import time
from importlib.machinery import PathFinder
from pathlib import Path

from celery import current_app

from tests.support.journal import note

current_customer = None
prices = []


def habit(function):
    return current_app.task(name=f"tests.{function.__name__}")(function)


class Client:
    def post(self, customer):
        time.sleep(0.1)
        return customer


class LegacyClient:
    def post(self, customer):
        global current_customer
        current_customer = customer
        time.sleep(0.1)
        return current_customer


global_client = LegacyClient() if "LEGACY" in os.environ else Client()
host = os.environ.get("HOSTNAME", "")


@habit
def send_with_global_client(customer):
    assert isinstance(host, str)
    return global_client.post(customer)


@habit
def send_with_chosen_client(customer):
    return (LegacyClient() if "LEGACY" in os.environ else Client()).post(customer)


class Router:
    def choose(self):
        return LegacyClient() if "LEGACY" in os.environ else Client()


@habit
def send_with_routed_client(customer):
    return Router().choose().post(customer)


@habit
def charge_if_due(customer):
    if customer is None:
        return None
    if not prices:
        time.sleep(0.3)
        prices.append(5)
    time.sleep(0.1)
    return sum(prices)


def export_as(customer):
    global current_customer
    if customer < 0:  # a rare kind of customer
        current_customer = customer
        time.sleep(0.05)
        return current_customer
    time.sleep(0.05)
    return customer


class Exporter:
    def export_for(self, customer):
        return export_as(customer)


exporter = Exporter()
EXPORTERS = {"csv": export_as}


@habit
def export_directly(customer):
    # a later version logs here
    return exporter.export_for(customer)


@habit
def export_by_kind(customer):
    # a later version logs here
    return EXPORTERS["csv"](customer)


class EditableFinder:
    """Like the import hook of ``pip install --editable``."""

    def find_spec(self, name, path, target=None):
        return PathFinder.find_spec(name, [str(Path("checkout").resolve())]) if name == "late_library" else None


sys.meta_path.append(EditableFinder())


@habit
def use_late_library(customer):
    import late_library

    return late_library.call(customer)


def slow(self):
    note(event="start", id=self.request.id)
    while not Path("go on").exists():
        time.sleep(0.05)


for number in range(20):
    current_app.task(name=f"tests.slow{number}", bind=True)(slow)
