"""Boot steps that record their calls in their parent's journal."""

from __future__ import annotations

from typing import Any

from greenworker.bootsteps import Blueprint, Step


class Journal:
    """The parent of the steps below, which collects their calls."""

    def __init__(self) -> None:
        self.calls: list[str] = []

    def take(self) -> list[str]:
        """Return and clear the recorded calls."""
        calls, self.calls = self.calls, []
        return calls


class Recording(Step[Journal]):
    """A step that records every call in the parent's journal."""

    def create(self, parent: Journal) -> None:
        parent.calls.append(f"create {self.name}")

    def start(self, parent: Journal) -> None:
        parent.calls.append(f"start {self.name}")

    def close(self, parent: Journal) -> None:
        parent.calls.append(f"close {self.name}")

    def stop(self, parent: Journal) -> None:
        parent.calls.append(f"stop {self.name}")

    def terminate(self, parent: Journal) -> None:
        parent.calls.append(f"terminate {self.name}")


class One(Recording):
    name = "one"


class Two(Recording):
    name = "two"
    requires = ("one",)


class Three(Recording):
    name = "three"
    requires = ("one", "two")


class Extra(Recording):
    name = "extra"


def blueprint_of(
    *steps: type[Step[Journal]], users: tuple[type[Step[Any]], ...] = ()
) -> tuple[Blueprint[Journal], Journal]:
    journal = Journal()
    blueprint = Blueprint("test", steps, users).apply(journal)
    journal.take()
    return blueprint, journal
