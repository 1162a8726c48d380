"""A Celery project whose task runs one module of CPython's regression tests. As a program, it runs them itself.

The task's folder has ``wanted.json``, with the module and its tests, and gets ``journal``, with a line for each event.
"""

import json
import os
import re
import socket
import sys
import time
import unittest
from pathlib import Path

# These address families reach beyond a network namespace, or make the kernel load modules.
EXCLUDED = re.compile(r"VSOCK|Bluetooth|QIPCRTR|HyperV|TIPC|RDS|CANTest|ISOTP|J1939|LinuxKernelCryptoAPI")


class Journal(unittest.TestResult):
    """Writes each event at once, so that a hang or a crash loses nothing."""

    def __init__(self, path):
        super().__init__()
        self.path, self.pid = path, os.getpid()

    def write(self, **event):
        if os.getpid() != self.pid:  # a test's forked process has failed to exit
            os._exit(1)
        with self.path.open("a") as file:
            file.write(json.dumps(event) + "\n")

    def startTest(self, test):  # noqa: N802
        self.write(started=test.id())
        self.started = time.monotonic()

    def stopTest(self, test):  # noqa: N802
        problems = [text for _, text in self.errors + self.failures]
        skipped = [f"Skipped: {reason}" for each, reason in self.skipped if each is test]
        self.errors, self.failures, self.skipped = [], [], []
        outcome = "failed" if problems else "skipped" if skipped else "passed"
        seconds = time.monotonic() - self.started
        self.write(test=test.id(), outcome=outcome, detail="\n".join(problems or skipped), seconds=seconds)

    def addError(self, test, err):  # noqa: N802
        super().addError(test, err)
        if not isinstance(test, unittest.TestCase):  # setUpClass or the like
            self.write(fixture=self.errors.pop()[1])


def flatten(suite):
    for each in suite:
        yield from flatten(each) if isinstance(each, unittest.TestSuite) else [each]


def run_tests(folder):
    from test import support

    support.use_resources = []  # no network, and nothing that is large or slow
    support.verbose = 0
    socket.getaddrinfo("localhost", 80)  # starts a thread that stays; tests wait for any new thread to end
    module, wanted = json.loads(Path(folder, "wanted.json").read_text())
    journal = Journal(Path(folder, "journal"))
    tests = flatten(unittest.defaultTestLoader.loadTestsFromName(f"test.{module}"))
    tests = [test for test in tests if not EXCLUDED.search(test.id()) and (wanted is None or test.id() in wanted)]
    journal.write(found=[test.id() for test in tests])
    unittest.TestSuite(tests).run(journal)
    journal.write(finished=True)


if __name__ == "__main__":
    run_tests(sys.argv[1])
elif "BROKER" in os.environ:
    from celery import Celery

    app = Celery(broker=os.environ["BROKER"])
    app.task(name="run_tests")(run_tests)
