"""What git says about the checkout. Run as a program, it prints the name under which test results are kept."""

from __future__ import annotations

import hashlib
import subprocess
from pathlib import Path

NO_COMMIT = "unversioned"  # as in an sdist


def revision(root: Path) -> str:
    """Return the commit. If there are uncommitted changes, add ``+`` and a hash of them."""
    commit = _git(root, "rev-parse", "--short=8", "HEAD").strip()
    if not commit:
        return NO_COMMIT
    uncommitted = _uncommitted_files(root)
    if not uncommitted:
        return commit
    digest = hashlib.sha256()
    for name in sorted(uncommitted):
        digest.update(name.encode())
        if (root / name).is_file():
            digest.update((root / name).read_bytes())
    return f"{commit}+{digest.hexdigest()[:8]}"


def touched_files(root: Path, commits: int) -> set[str]:
    """Return the files that the latest ``commits`` and the uncommitted changes touch."""
    committed = _git(root, "log", "-z", f"--max-count={commits}", "--name-only", "--format=")
    return _names(committed) | _uncommitted_files(root)


def _uncommitted_files(root: Path) -> set[str]:
    changed = _git(root, "diff", "-z", "--name-only", "--no-renames", "HEAD")
    untracked = _git(root, "ls-files", "-z", "--others", "--exclude-standard")
    return _names(changed) | _names(untracked)


def _names(output: str) -> set[str]:
    return {name for name in output.split("\0") if name}


def _git(root: Path, *arguments: str) -> str:
    if not (root / ".git").exists():
        return ""
    return subprocess.check_output(["git", *arguments], cwd=root, text=True, errors="replace", timeout=60)


if __name__ == "__main__":
    print(revision(Path.cwd()))
