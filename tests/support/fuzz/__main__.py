"""Fuzz one target with atheris, a coverage-guided fuzzer: python -m tests.support.fuzz TARGET SECONDS

The exit code is 0 if nothing was found. A finding is printed and saved in the current folder as crash-..., timeout-...
or oom-... Inputs that reached new code are kept in the system's temporary folder for the next run.
"""

from __future__ import annotations

import argparse
import functools
import logging
import sys
import tempfile
from pathlib import Path

import atheris

with atheris.instrument_imports(include=["greenworker"]):
    from tests.support.fuzz.guard import run_guarded
    from tests.support.fuzz.targets import TARGETS

INPUT_TIMEOUT = 10  # seconds for one input
MAX_MEMORY_MB = 1_000


def main() -> None:
    """Run the fuzzer. This never returns, because atheris exits the process."""
    parser = argparse.ArgumentParser(prog="python -m tests.support.fuzz", description=__doc__)
    parser.add_argument("target", choices=TARGETS)
    parser.add_argument("seconds", type=int)
    arguments = parser.parse_args()
    target = TARGETS[arguments.target]
    logging.disable(logging.CRITICAL)
    folder = Path(tempfile.gettempdir()) / "greenworker-fuzz" / arguments.target
    folder.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(target.seeds):
        (folder / f"seed-{number}").write_bytes(seed)
    words = folder.with_suffix(".dict")
    words.write_text("\n".join(map(_quoted, target.words)))
    options = [
        f"-dict={words}",
        f"-max_total_time={arguments.seconds}",
        f"-timeout={INPUT_TIMEOUT}",
        f"-rss_limit_mb={MAX_MEMORY_MB}",
        "-max_len=20000",
    ]
    atheris.Setup([sys.argv[0], str(folder), *options], functools.partial(run_guarded, target))
    atheris.Fuzz()


def _quoted(word: bytes) -> str:
    """Quote ``word`` for a libFuzzer dictionary."""
    return '"' + "".join(rf"\x{byte:02x}" for byte in word) + '"'


if __name__ == "__main__":
    main()
