"""Finds INI files and parses them into entries with line numbers. Section and key names are validated elsewhere.

The format is stricter than configparser's. Comments must be on their own line, so values may contain ``#`` and ``;``.
``%`` has no special meaning. Key and value are separated by ``=``, or by ``:`` and a space. Duplicate sections and keys
are errors. An indented line continues the previous value. Keys are case-insensitive, and ``-`` equals ``_``.

This runs before monkey-patching, so it imports only standard modules that do not touch sockets or threads.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from greenworker.base.records import record

CONFIG_FLAGS = ("-C", "--config")
CONFIG_VARIABLE = "GREENWORKER_CONFIG"
BASE_CONFIG = ("worker", "base_config")
DROP_IN_DIRECTORY = "conf.d"  # for all files beside it
OWN_DROP_INS = ".d"  # appended to a file's name, for the directory that belongs to that file alone
SERVICE_DIRECTORY = Path("/etc/greenworker")  # has the files of the systemd services
MAX_FILE_BYTES = 1024 * 1024

_SECTION = re.compile(r"\[\s*([^\[\]\s][^\[\]]{0,300}?)\s*\]")
# A task name may contain brackets, but "] #" is a comment in the wrong place.
_TASK_SECTION = re.compile(r"\[\s*((?:task|limit|route|beat|host)\s(?!.*\]\s+[#;]).{1,300}?)\s*\]")
_KEY = re.compile(r"[A-Za-z0-9_.\-]{1,80}")
_COLON = re.compile(r"([A-Za-z0-9_.\-]{1,80})\s*:(?:\s|$)")
COMMENT = re.compile(r"\s[#;]")  # looks like the start of an inline comment in a value
CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f\ud800-\udfff]")


@record
class SourceFile:
    """The text of a file. If it is unreadable, ``text`` is None and ``problem`` says why (at ``line``, if known)."""

    path: Path
    text: str | None
    problem: str = ""
    line: int | None = None


def config_path(name: str | os.PathLike[str]) -> Path:
    """Return the file that ``-C name`` means. A service's name stands for its file, unless a file has that name."""
    of_service = SERVICE_DIRECTORY / f"{name}.ini"
    # Not Path.is_file, which raises in a directory that cannot be read
    if os.sep not in str(name) and not os.path.isfile(name) and os.path.isfile(of_service):  # noqa: PTH113
        return of_service
    return Path(name)


def config_paths(named: Sequence[str | os.PathLike[str]], environ: Mapping[str, str]) -> list[Path]:
    """Return the ``named`` files, or else the one in GREENWORKER_CONFIG."""
    if not named and environ.get(CONFIG_VARIABLE):
        named = [environ[CONFIG_VARIABLE]]
    return [config_path(name) for name in named]


def read_files(named: Sequence[str | os.PathLike[str]], environ: Mapping[str, str]) -> tuple[SourceFile, ...]:
    """Read the files of ``config_paths``. Later files override earlier ones.

    Each file is followed by the ``*.ini`` files in the ``conf.d`` directory next to it, and then by those in its own
    ``FILE.d``, each sorted by name. If several files share a directory, ``conf.d`` follows only the last of them.
    A file's ``[worker] base_config`` precedes it, and cannot have a base of its own.
    """
    paths = [each for path in config_paths(named, environ) for each in (*base_of(path), path)]
    sources: list[SourceFile] = []
    for index, path in enumerate(paths):
        sources.append(_read_ini_file(path))
        if path.parent not in (later.parent for later in paths[index + 1 :]):
            sources.extend(_read_drop_ins(path.parent / DROP_IN_DIRECTORY))
        if sources[-1].text is not None:
            sources.extend(_read_drop_ins(Path(f"{path}{OWN_DROP_INS}")))
    return tuple(sources)


def base_of(path: Path) -> list[Path]:
    """Return the file that an INI file names in ``[worker] base_config``, if any."""
    entries = read_ini(read_file(path).text or "").entries
    return [Path(each.value) for each in entries if (each.section, each.key) == BASE_CONFIG and each.value]


def is_drop_in(path: Path) -> bool:
    """Return whether ``read_files`` reads this file without its being named."""
    return path.parent.name == DROP_IN_DIRECTORY or path.parent.name.endswith(f".ini{OWN_DROP_INS}")


def _read_drop_ins(directory: Path) -> list[SourceFile]:
    try:
        names = sorted(path.name for path in directory.iterdir())
        names = [name for name in names if name.endswith(".ini") and not name.startswith(".")]
    except (FileNotFoundError, NotADirectoryError):
        return []
    except OSError as error:
        return [SourceFile(directory, None, _cannot_read(error, "-C"))]
    return [_read_ini_file(directory / name) for name in names]


def _read_ini_file(path: Path) -> SourceFile:
    named_by = "-C/--config or GREENWORKER_CONFIG, or the app's config option"
    is_name = len(path.parts) == 1 and not path.suffix
    if is_name and (services := sorted(file.stem for file in SERVICE_DIRECTORY.glob("*.ini"))):
        named_by += f". The services in {SERVICE_DIRECTORY} are {', '.join(services)}"
    return read_file(path, named_by)


def read_file(path: Path, named_by: str = "the settings") -> SourceFile:
    """Read a UTF-8 text file. ``named_by`` says where its path comes from, in case it is missing."""
    try:
        if problem := _unsuitable(path):
            return SourceFile(path, None, problem)
        content = path.read_bytes()
    except (OSError, ValueError) as error:  # ValueError: a NUL in the name
        return SourceFile(path, None, _cannot_read(error, named_by))
    try:
        text = content.decode("utf-8-sig")
        return SourceFile(path, text.replace("\r\n", "\n").replace("\r", "\n"))
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        return SourceFile(path, None, "expected UTF-8 text, got invalid bytes; save the file as UTF-8", line)


def _unsuitable(path: Path) -> str:
    """Return why a file must not be opened, or "". Raise OSError if it is missing."""
    status = path.stat()
    if not (stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode) or str(path) == os.devnull):
        return (
            "expected a regular file, got a pipe or a device: settings are read more than once, so save them to a file"
        )
    if status.st_size > MAX_FILE_BYTES and stat.S_ISREG(status.st_mode):
        return f"expected settings of at most {MAX_FILE_BYTES:,} bytes, got {status.st_size:,}: check the file's name"
    return ""


def _cannot_read(error: OSError | ValueError, named_by: str) -> str:
    reason = (error.strerror or "unknown reason") if isinstance(error, OSError) else "invalid file name"
    advice: dict[type[Exception], str] = {
        FileNotFoundError: f"; check the path in {named_by}",
        PermissionError: "; make it readable by the user who runs greenworker",
        IsADirectoryError: "; specify a file instead",
    }
    name = str(getattr(error, "filename", None) or ".")
    is_like_service = isinstance(error, FileNotFoundError | IsADirectoryError) and not {".", os.sep} & set(name)
    hint = ". Nor is there a service of that name: see greenworker service list" if is_like_service else ""
    return f"cannot read: {reason}{advice.get(type(error), '')}{hint}"


@dataclass(slots=True)
class IniEntry:
    """One ``key = value``. ``continued`` holds the number and text of each continuation line."""

    section: str
    key: str
    written: str  # the key as spelled in the file
    line: int
    lines: list[str]
    continued: list[tuple[int, str]] = field(default_factory=list)

    @property
    def value(self) -> str:
        """The value, its lines joined by newlines."""
        return "\n".join(self.lines).strip()


@dataclass(slots=True)
class Document:
    """The entries of an INI file in order, and its syntax errors as (line, message)."""

    sections: list[tuple[int, str]] = field(default_factory=list)
    entries: list[IniEntry] = field(default_factory=list)
    problems: list[tuple[int, str]] = field(default_factory=list)


def normalize_key(key: str) -> str:
    """Normalize a key to the spelling used in the settings table."""
    return key.lower().replace("-", "_")


def read_ini(text: str) -> Document:
    """Return the entries and problems of an INI file's text. Problems never quote a value, which may be a secret."""
    reader = _IniParser()
    for number, line in enumerate(text.split("\n"), 1):
        reader.feed(number, line.removesuffix("\r"))
    return reader.document


class _IniParser:
    """A line-by-line parser. Indented lines continue ``_entry``, but are skipped after an invalid line."""

    def __init__(self) -> None:
        self.document = Document()
        self._section: str | None = None
        self._entry: IniEntry | None = None
        self._skipping = False
        self._section_lines: dict[str, int] = {}
        self._key_lines: dict[tuple[str, str], int] = {}

    def feed(self, number: int, line: str) -> None:
        stripped = line.strip()
        if not stripped or stripped[0] in "#;":
            return
        if CONTROL.search(line):
            self._problem(number, "expected text, got a control character")
        elif line[0] in " \t":
            self._continue(number, stripped)
        elif stripped[0] == "[":
            self._start_section(number, stripped)
        else:
            self._start_entry(number, stripped)

    def _problem(self, number: int, text: str) -> None:
        self.document.problems.append((number, text))
        self._entry, self._skipping = None, True

    def _continue(self, number: int, stripped: str) -> None:
        if self._entry is not None:
            self._entry.lines.append(stripped)
            self._entry.continued.append((number, stripped))
        elif not self._skipping:
            self._problem(number, "indented line, but there is no value above it to continue; remove the indentation")

    def _start_section(self, number: int, stripped: str) -> None:
        header = _SECTION.fullmatch(stripped) or _TASK_SECTION.fullmatch(stripped)
        if header is None:
            self._section = None
            self._problem(number, "expected a section such as [worker] or [queue NAME] on its own line")
            return
        self._section, self._entry, self._skipping = " ".join(header[1].split()), None, False
        first = self._section_lines.setdefault(self._section, number)
        self.document.sections.append((number, self._section))
        if first != number:
            # Keep parsing its keys, so that errors in them are reported in the same run.
            self.document.problems.append((number, f"duplicate section [{self._section}] (first on line {first})"))

    def _start_entry(self, number: int, stripped: str) -> None:
        written, equals, value = stripped.partition("=")
        if colon := _COLON.match(stripped):
            written, equals, value = colon[1], ":", stripped[colon.end() :]
        written = written.rstrip()
        if not equals or not _KEY.fullmatch(written):
            self._problem(number, "expected 'key = value', with one word before the '='")
            return
        if self._section is None:
            if not self._skipping:
                self._problem(number, f"key {written!r} before any [section]")
            return
        key = normalize_key(written)
        first = self._key_lines.setdefault((self._section, key), number)
        if first != number:
            self._problem(number, f"duplicate key {written!r} in section [{self._section}] (first on line {first})")
            return
        self._entry, self._skipping = IniEntry(self._section, key, written, number, [value.strip()]), False
        self.document.entries.append(self._entry)
