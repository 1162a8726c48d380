"""Runs tasks whose variables would change if the watch read them through ``f_locals``."""

import sys
from types import SimpleNamespace

from celery import Celery

from greenworker.watch.celery_runs import CeleryWatch

app = Celery()
watch = CeleryWatch(in_tests=True)
settings = SimpleNamespace(tenant="usual")


@app.task
def shadow_in_comprehension(user, team):
    def describe(report):
        # fmt: off
        report.team = [user.lower()
                       for user in team]
        # fmt: on
        return user, report.team

    return describe(SimpleNamespace()), user


def variables_of_caller():
    return sys._getframe(1).f_locals


@app.task
def lend_variables(row):
    variables = variables_of_caller()
    row.seen = True
    return "row" in variables


@app.task
def swap_through_cells(tenant, target=settings):
    def swap():
        usual = target.tenant
        target.tenant = tenant
        target.tenant = usual

    swap()


for _ in range(3):
    assert shadow_in_comprehension("owner", ["first", "second"]) == (("owner", ["first", "second"]), "owner")
    assert lend_variables(SimpleNamespace())
    swap_through_cells("other")
assert [hazard.expression for hazard in watch.hazards.all()] == ["target.tenant"]
