"""The patched standard library accepts the calls that the original does."""

from __future__ import annotations

import re

from tests.support.greenproc import run_patched, run_python
from tests.support.programs import load_program

# Obsolete aliases, the kernel's crypto sockets, and epoll, whose absence the manual states
KNOWN_GAPS = re.compile(r"\.((acquire|release|locked)_lock|sendmsg_afalg|epoll|EpollSelector|DefaultSelector\.fileno)$")


def test_gevent_has_the_standard_methods_and_parameters() -> None:
    gaps = run_python(load_program("green_patching/signatures"), "gevent").split()
    assert "select.epoll" in gaps
    assert [gap for gap in gaps if not KNOWN_GAPS.search(gap)] == []


def test_gevent_refuses_concurrent_polls() -> None:
    run_patched("gevent", load_program("green_patching/concurrent_polls"))
