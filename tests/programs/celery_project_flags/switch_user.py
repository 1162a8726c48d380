"""Applies ``--uid`` and ``--gid`` from the arguments, prints the ids, and tries to become root again."""

import argparse
import os
import sys

from greenworker.cli.process import prepare
from greenworker.errors import UsageError


def switch(uid, gid):
    try:
        prepare(argparse.Namespace(skip_checks=False, loader=None, umask=None, workdir=None, uid=uid, gid=gid))
    except UsageError as exc:
        print(exc)
    else:
        print(os.getresuid(), os.getresgid(), os.getgroups())


switch(sys.argv[1], sys.argv[2] or None)
switch("root", None)

# The memory budget reads this file of each child.
child = os.fork()
if not child:
    os._exit(not open(f"/proc/{os.getppid()}/smaps_rollup").read())
assert os.waitpid(child, 0)[1] == 0
