"""Calls each library in a backlog of 20 tasks, on a new worker without flags, and checks each result."""

from __future__ import annotations

import argparse
import itertools
import shutil
import sys
import time
from collections import Counter

import django

from scripts.lib.compatibility import harness, libraries_project
from scripts.lib.compatibility.addresses import PASSWORD, Port

BACKLOG = 20
OUTPUT = harness.REPOSITORY / ".cache" / "compatibility" / "libraries-runs"
ENVIRON = {
    **dict.fromkeys(["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"], str(OUTPUT / "servers" / "ca.pem")),
    **dict.fromkeys(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"], PASSWORD),
    "AWS_DEFAULT_REGION": "us-east-1",
    # No telemetry, downloads, or look-ups of a cloud's metadata.
    **dict.fromkeys(["AWS_EC2_METADATA_DISABLED", "NO_GCE_CHECK", "SE_AVOID_STATS", "SE_OFFLINE"], "true"),
    **dict.fromkeys(["DO_NOT_TRACK", "ORT_DISABLE_TELEMETRY"], "1"),
    "LANGSMITH_TRACING": "false",
    "OMP_THREAD_LIMIT": "1",  # as Tesseract advises for several at once
}
_words = map(str, itertools.count(470_000))


def check(name: str, kind: str, timeout: float) -> bool:
    """Run the tasks of one library, print a line about them, and return whether all gave the right result."""
    folder, environ = OUTPUT / name, {**ENVIRON, "LIBRARY": name}
    with harness.worker(kind, f"{libraries_project.__name__}:app", folder, environ) as (client, process):
        started = time.monotonic()
        calls = {word: client.send_task(name, [word]) for word in itertools.islice(_words, BACKLOG)}
        harness.wait_until(lambda: process.poll() is not None or all(call.ready() for call in calls.values()), timeout)
        wrong = Counter(f"{call.state} {call.result!r:.300}" for word, call in calls.items() if call.result != word)
        if process.poll() is not None:
            wrong[f"the worker exited with {process.returncode}"] += 1
        right = sum(call.result == word for word, call in calls.items())
        calls.clear()  # their finalizers need the broker
    seconds = time.monotonic() - started
    print(f"{'FAILED' if wrong else 'ok':7} {name:22} {right:2} right, {seconds:3.0f} s")
    for problem, count in wrong.most_common(3):
        print(f"        {count} x {problem}")
    sys.stdout.flush()
    return not wrong


def main() -> int:
    django.setup()
    from scripts.lib.compatibility.libraries_tasks import TASKS

    names = list(TASKS)
    parser = argparse.ArgumentParser(prog="scripts/test-compatibility libraries", description=__doc__)
    parser.add_argument("names", nargs="*", default=names, help=f"default: {' '.join(names)}")
    parser.add_argument("--worker", choices=harness.WORKERS, default="child", help="another one, for comparison")
    parser.add_argument("--timeout", type=float, default=240.0, help="seconds for each library (default: 240)")
    options = parser.parse_args()
    if unknown := set(options.names) - set(names):
        parser.error(f"expected names that --help lists, got {sorted(unknown)}")
    harness.require_loopback_only()
    shutil.rmtree(OUTPUT, ignore_errors=True)
    with harness.running("python -m scripts.lib.compatibility.servers", OUTPUT / "servers", ENVIRON):
        harness.wait_for_port(Port.HTTPS)  # the last to open
        harness.wait_for_port(Port.LDAP)
        passed = sum(check(name, options.worker, options.timeout) for name in options.names)
    print(f"Logs are in {OUTPUT}\n{passed} passed, {len(options.names) - passed} failed")
    return 0 if passed == len(options.names) else 1


if __name__ == "__main__":
    sys.exit(main())
