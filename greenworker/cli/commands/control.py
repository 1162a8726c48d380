"""``greenworker control``: sends commands to running nodes that change what they do."""

from __future__ import annotations

import argparse

from greenworker.cli import remote

SUMMARY = "Steer running workers: revoke, limit, pause, grow, shut down."

_DESCRIPTION = """\
Send a command to the nodes on a broker, greenworker's and Celery's, and print what they answer. All nodes get it unless
-d names some."""

_EXAMPLES = """
examples:
  greenworker control revoke 8f7c4e2a-6f1d-4a57-9c3e-2f8f0d1f6f1e terminate=yes
  greenworker control rate_limit shop.fetch 10/s
  greenworker control time_limit shop.fetch soft=30s hard=1m
  greenworker control shutdown -d worker@host1
"""


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    remote.configure(parser, "control", _DESCRIPTION, _EXAMPLES)


def run(namespace: argparse.Namespace) -> int:
    """Send the command, and show the answers; returns the exit code. Raises GreenworkerError."""
    return remote.run(namespace, "control")
