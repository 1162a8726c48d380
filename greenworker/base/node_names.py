"""Expands the placeholders in a node's name."""

from __future__ import annotations

import re


def node_name(template: str, host: str) -> str:
    """Expand a node name template: ``%h`` is the hostname, ``%n`` its first label and ``%d`` the domain.

    As in Celery, ``%%`` is a percent sign, and ``%i`` and ``%I`` are the index of the main process. If the result has
    no ``@``, append ``@`` and the hostname.
    """
    first, _, domain = host.partition(".")
    parts = {"h": host, "n": first, "d": domain, "i": "0", "I": "", "%": "%"}
    name = re.sub("%([hndiI%])", lambda match: parts[match[1]], template)
    return name if "@" in name else f"{name}@{host}"


def celery_node_name(template: str, host: str) -> str:
    """Return the name that Celery gives its worker for ``-n template``, in which a single word is the host."""
    name, _, given_host = template.rpartition("@")
    return node_name(f"{name or 'celery'}@{given_host or '%h'}", host)
