"""``greenworker control``: sends commands that change the state of running nodes."""

from __future__ import annotations

import argparse

from greenworker.cli import remote

SUMMARY = "Control running workers: revoke, limit, pause, resize, shut down."

_DESCRIPTION = """\
Send a command to the greenworker and Celery nodes on a broker, and print their replies. It goes to all nodes unless you
select some with -d."""

_EXAMPLES = """
examples:
  greenworker control revoke 8f7c4e2a-6f1d-4a57-9c3e-2f8f0d1f6f1e terminate=yes
  greenworker control rate_limit shop.fetch 10/s
  greenworker control time_limit shop.fetch soft=30s hard=1m
  greenworker control shutdown -d worker@host1
"""


def configure(parser: argparse.ArgumentParser) -> None:
    remote.configure(parser, "control", _DESCRIPTION, _EXAMPLES)


def run(namespace: argparse.Namespace) -> int:
    return remote.run(namespace, "control")
