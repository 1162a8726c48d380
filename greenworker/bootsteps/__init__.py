"""Boot steps and blueprints: how the worker and its consumer are assembled, started and stopped."""

from greenworker.bootsteps.blueprint import TRANSITIONS, Blueprint, Event, IllegalMoveError, State
from greenworker.bootsteps.order import Placement, placed
from greenworker.bootsteps.steps import ConsumerStep, StartStopStep, Step

__all__ = [
    "TRANSITIONS",
    "Blueprint",
    "ConsumerStep",
    "Event",
    "IllegalMoveError",
    "Placement",
    "StartStopStep",
    "State",
    "Step",
    "placed",
]
