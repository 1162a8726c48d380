"""Appended to a project: its worker fails after the import."""

from celery import bootsteps, current_app


class Licence(bootsteps.StartStopStep):
    def start(self, parent):
        raise RuntimeError("no licence")


current_app.steps["worker"].add(Licence)
