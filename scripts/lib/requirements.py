"""Prints the requirements in setup.cfg, one on each line: those of the named extra, or else all.

It runs before anything is installed, so it uses only the standard library.
"""

import configparser
import sys


def requirements(extra: str | None = None) -> list[str]:
    """Return the requirements, sorted and without duplicates."""
    setup = configparser.ConfigParser()
    setup.read("setup.cfg")
    extras = setup["options.extras_require"]
    if extra:
        lists = [extras[extra]]
    else:
        lists = [setup["options"]["install_requires"], *extras.values()]
    return sorted({line for text in lists for line in text.splitlines() if line})


if __name__ == "__main__":
    print(*requirements(*sys.argv[1:]), sep="\n")
