"""``greenworker inspect``: asks running nodes about themselves, and changes nothing."""

from __future__ import annotations

import argparse

from greenworker.cli import remote

SUMMARY = "Ask running workers what they do; Celery's answer, too."

_DESCRIPTION = """\
Ask the nodes on a broker, greenworker's and Celery's, and print what they answer. Nothing is changed."""

_EXAMPLES = """
examples:
  greenworker inspect active
  greenworker inspect stats -d worker@host1,worker@host2 --json
  greenworker inspect query_task 8f7c4e2a-6f1d-4a57-9c3e-2f8f0d1f6f1e
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    remote.configure(parser, "inspect", _DESCRIPTION, _EXAMPLES)


def run(namespace: argparse.Namespace) -> int:
    """Ask, and show the answers; returns the exit code. Raises GreenworkerError."""
    return remote.run(namespace, "inspect")
