"""Patches the process of a program that ``greenproc`` runs, and gives the program the name of the pool."""

from greenworker.green.patching import patch

POOL = ""  # set before the program starts


def start(pool: str) -> None:
    global POOL
    POOL = pool
    patch(pool)
