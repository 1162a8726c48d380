"""``greenworker inspect``: queries running nodes without changing anything."""

from __future__ import annotations

import argparse

from greenworker.cli import remote

SUMMARY = "Inspect running workers, including Celery's."

_DESCRIPTION = """\
Query the greenworker and Celery nodes on a broker, and print their replies. This changes nothing."""

_EXAMPLES = """
examples:
  greenworker inspect active
  greenworker inspect stats -d worker@host1,worker@host2 --json
  greenworker inspect query_task 8f7c4e2a-6f1d-4a57-9c3e-2f8f0d1f6f1e
"""


def configure(parser: argparse.ArgumentParser) -> None:
    remote.configure(parser, "inspect", _DESCRIPTION, _EXAMPLES)


def run(namespace: argparse.Namespace) -> int:
    return remote.run(namespace, "inspect")
