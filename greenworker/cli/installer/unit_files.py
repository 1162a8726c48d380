"""Reads a systemd unit and its drop-ins, without asking systemd and without running any of its commands."""

from __future__ import annotations

import re
import shlex
import socket
from collections.abc import Mapping
from pathlib import Path

from greenworker.errors import UsageError
from greenworker.settings.environment_file import read_variables
from greenworker.settings.ini import read_file

# In order of precedence; see systemd.unit(5)
DIRECTORIES = [Path(prefix, "systemd", "system") for prefix in ("/etc", "/run", "/usr/local/lib", "/usr/lib", "/lib")]
SHELLS = ("sh", "bash", "dash")
_VARIABLE = re.compile(r"\$(?:\{(\w+)(?::?-([^}]*))?\}|(\w+))")


class UnitFile:
    """The settings of a unit. ``values`` has the lines of each (section, key) since the last one that reset it."""

    def __init__(self, name: str) -> None:
        """Read the unit with this name or path, or raise UsageError."""
        self.name = Path(name).name.removesuffix(".service")
        self.values: dict[tuple[str, str], list[str]] = {}
        prefix, at, self._instance = self.name.partition("@")
        self._prefix = prefix
        names = dict.fromkeys([f"{self.name}.service", f"{prefix}{at}.service"])
        directories = [Path(name).parent] if "/" in name else [*DIRECTORIES, Path()]
        candidates = [directory / each for each in names for directory in directories]
        main = next((path for path in candidates if path.is_file()), None)
        if main is None:
            raise UsageError(f"--from: expected a unit's name or file, got {name!r}, and there is no {candidates[0]}")
        drop_ins = {file.name: file for path in reversed(candidates) for file in Path(f"{path}.d").glob("*.conf")}
        for path in [main, *(drop_ins[each] for each in sorted(drop_ins))]:
            self._read(path)

    def _read(self, path: Path) -> None:
        source = read_file(path)
        if source.text is None:
            raise UsageError(f"--from: {path}: {source.problem}")
        section = ""
        without_comments = re.sub(r"(?m)^[ \t]*[#;].*\n?", "", source.text)
        for line in without_comments.replace("\\\n", " ").splitlines():
            key, equals, value = (part.strip() for part in line.partition("="))
            if key.startswith("["):
                section = key.strip("[]")
            elif equals and value:
                self.values.setdefault((section, key), []).append(self._expand_specifiers(value))
            elif equals:
                self.values.pop((section, key), None)

    def _expand_specifiers(self, value: str) -> str:
        instance = self._instance
        known = {"i": instance, "I": instance, "p": self._prefix, "N": self.name, "n": f"{self.name}.service"}
        known |= {"H": socket.gethostname(), "%": "%"}
        return re.sub("%(.)", lambda match: known.get(match[1], match[0]), value)

    def lines(self, key: str) -> list[str]:
        """Return the values of a key in [Service]."""
        return self.values.get(("Service", key), [])

    def last(self, key: str) -> str | None:
        return next(reversed(self.lines(key)), None)

    def variables(self) -> dict[str, str]:
        """Return the variables of Environment= and EnvironmentFile=. Raise UsageError if a file cannot be read."""
        words = (word for line in self.lines("Environment") for word in self._split(line))
        variables = dict(word.partition("=")[::2] for word in words)
        for line in self.lines("EnvironmentFile"):
            source = read_file(Path(line.removeprefix("-")), f"EnvironmentFile= of {self.name}")
            is_missing = "No such file" in source.problem
            if source.text is None and not (is_missing and line.startswith("-")):
                raise UsageError(f"--from: {source.path}: {source.problem}")
            variables |= read_variables(source).values  # systemd skips the invalid lines too
        return variables

    def command(self, variables: Mapping[str, str]) -> list[str]:
        """Return the words of ExecStart= with its variables expanded. For ``sh -c``, return the words of the script."""
        words = self._split((self.last("ExecStart") or "").lstrip("-@+!:"))
        if len(words) > 2 and Path(words[0]).name in SHELLS and re.fullmatch(r"-\w*c", words[1]):
            return self._split(_expand(words[2].replace("$$", "$"), variables))
        expanded = []
        for word in words:
            is_split = re.fullmatch(r"\$\w+", word)  # systemd splits the value of $NAME, but not that of ${NAME}
            expanded += self._split(_expand(word, variables)) if is_split else [_expand(word, variables)]
        return expanded

    def _split(self, text: str) -> list[str]:
        try:
            return shlex.split(text)
        except ValueError as exc:
            raise UsageError(f"--from: cannot split a line of {self.name} into words: {exc}") from None


def _expand(text: str, variables: Mapping[str, str]) -> str:
    return _VARIABLE.sub(lambda match: variables.get(match[1] or match[3]) or match[2] or "", text)
