"""Checks greenworker's runtime dependencies for known vulnerabilities with pip-audit. scripts/audit runs this module.

pip-audit passes a package that its service does not know. Here that counts as an inconclusive result.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from importlib import metadata
from typing import Any

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

PACKAGE = "greenworker"
NOT_FOR_USERS = {"docs", "test-fast", "test", "test-full"}  # the extras for developing greenworker
TIMEOUT = 300.0  # seconds for all packages
CLEAN, VULNERABLE, UNKNOWN = 0, 1, 69


def needed() -> dict[str, str]:
    """Return the installed version of each runtime dependency, including those of the extras for users."""
    extras = {*(metadata.metadata(PACKAGE).get_all("Provides-Extra") or ())} - NOT_FOR_USERS
    found: dict[str, str] = {}
    left = [(PACKAGE, extras)]
    while left:
        name, extras = left.pop()
        for text in metadata.requires(name) or ():
            requirement = Requirement(text)
            wanted = requirement.marker is None or any(
                requirement.marker.evaluate({"extra": extra}) for extra in ("", *extras)
            )
            key = canonicalize_name(requirement.name)
            if wanted and key not in found:
                found[key] = metadata.version(key)
                left.append((key, requirement.extras))
    return found


def report(answer: Mapping[str, Any]) -> tuple[int, str]:
    """Return the exit code and the text to print for ``answer``, pip-audit's JSON output."""
    asked = answer["dependencies"]
    unknown = [each["name"] for each in asked if "skip_reason" in each]
    lines = [
        f"{each['name']} {each['version']}: {fault['id']}, fixed in {', '.join(fault['fix_versions']) or 'no version'}"
        for each in asked
        for fault in each.get("vulns", ())
    ]
    if unknown:
        lines.append(
            f"the advisory service does not know {len(unknown)} of {len(asked)} packages: {', '.join(unknown)}"
        )
    if any("vulns" in each and each["vulns"] for each in asked):
        return VULNERABLE, "\n".join(lines)
    return (UNKNOWN, "\n".join(lines)) if unknown else (CLEAN, f"no vulnerability is known in {len(asked)} packages")


def main(pip_audit: str) -> int:
    """Run the command at the path ``pip_audit``, print its findings, and return the exit code."""
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as pins:
        pins.write("".join(f"{name}=={version}\n" for name, version in sorted(needed().items())))
        pins.flush()
        options = ["--no-deps", "--disable-pip", "--format", "json", "--progress-spinner", "off"]
        done = subprocess.run(
            [pip_audit, *options, "-r", pins.name], capture_output=True, text=True, timeout=TIMEOUT, check=False
        )
    if not done.stdout.startswith("{"):
        *_, why = done.stderr.splitlines() or [f"pip-audit ended with {done.returncode}"]
        print(f"the advisory service cannot be asked, so nothing is known: {why}")
        return UNKNOWN
    code, text = report(json.loads(done.stdout))
    print(text)
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
