"""Styled text, tables and live views, fitted to the terminal's width.

Rules:

* A string is one line. Its control characters are escaped, so that data cannot forge a row. See ``multiline``.
* Nothing here may need rich: once that is installed, structlog logs the local variables of every traceback.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TextIO

from wcwidth import wcwidth

from greenworker.cli.output import one_line

PIPED_WIDTH = 160  # columns if the output is not a terminal
MIN_COLUMN_WIDTH = 3  # a table overflows a terminal that is too narrow for this
RULE = "─"
EFFECTS = {"bold": "1", "dim": "2"}
COLORS = {"red": "31", "green": "32", "yellow": "33", "blue": "34", "magenta": "35", "cyan": "36"}
ENTER_SCREEN = "\x1b[?1049h"
LEAVE_SCREEN = "\x1b[?1049l"
HOME = "\x1b[H"
UP = "\x1b[A"
ERASE_BELOW = "\x1b[J"


class Text:
    """One line. ``style`` has names from EFFECTS and COLORS. With ``no_wrap``, what does not fit is cut off."""

    def __init__(self, text: str = "", style: str = "", *, no_wrap: bool = False) -> None:
        self.plain = one_line(text)
        self.styles = [style] * len(self.plain)  # one for each character
        self.no_wrap = no_wrap

    @property
    def width(self) -> int:
        return len(self.plain) if self.plain.isascii() else sum(map(wcwidth, self.plain))

    def __add__(self, other: Text) -> Text:
        joined = Text(self.plain + other.plain)
        joined.styles = self.styles + other.styles
        return joined

    def __getitem__(self, span: slice) -> Text:
        part = Text(self.plain[span])
        part.styles = self.styles[span]
        return part

    def join(self, parts: Iterable[Text]) -> Text:
        return sum((self + part for part in parts), Text())[len(self.plain) :]

    def render(self, width: int) -> list[Text]:
        """Return lines of at most ``width`` columns, broken at spaces where possible."""
        if self.width <= width:
            return [self]
        if self.no_wrap:
            return [self[: self._line_end(0, width - 1)] + Text("…")]
        lines = []
        start = 0
        while start < len(self.plain):
            end = self._line_end(start, width)
            words = self.plain[start : end + 1].rpartition(" ")[0].rstrip()
            if words and end < len(self.plain):
                end = start + len(words)
            lines.append(self[start:end])
            start = end
            while self.plain.startswith(" ", start):
                start += 1
        return lines

    def _line_end(self, start: int, width: int) -> int:
        for index in range(start, len(self.plain)):
            width -= wcwidth(self.plain[index])
            if width < 0:
                return max(index, start + 1)
        return len(self.plain)


class Group:
    """Parts below each other."""

    def __init__(self, *parts: Renderable, indent: int = 0) -> None:
        self._parts = [Text(part) if isinstance(part, str) else part for part in parts]
        self._indent = Text(" " * indent)

    def render(self, width: int) -> list[Text]:
        return [self._indent + line for part in self._parts for line in part.render(width - self._indent.width)]


def multiline(text: str, style: str = "") -> Group:
    """Keep the line breaks of a text such as a traceback. Put it where its lines cannot be taken for rows."""
    return Group(*(Text(line, style) for line in text.expandtabs().split("\n")))


@dataclass(slots=True)
class Column:
    header: str
    justify: str = "left"  # or "right"
    no_wrap: bool = False  # it wraps only if narrowing the other columns is not enough


class Table:
    """A table without borders, and without a heading if all ``headers`` are empty."""

    def __init__(self, *headers: str, gap: int = 3) -> None:
        self.columns = [Column(header) for header in headers]
        self.gap = gap
        self._rows: list[Sequence[Renderable]] = []

    def add_row(self, *cells: Renderable) -> None:
        self._rows.append(cells)

    def render(self, width: int) -> list[Text]:
        gaps = self.gap * (len(self.columns) - 1)
        widths = self._fit(width - gaps)
        lines: list[Text] = []
        if any(column.header for column in self.columns):
            lines += self._render_row([Text(column.header, "bold") for column in self.columns], widths)
            lines.append(Text(RULE * (sum(widths) + gaps)))
        for row in self._rows:
            lines += self._render_row(row, widths)
        return lines

    def fits(self, width: int) -> bool:
        """Return whether it can be rendered without breaking a word."""
        gaps = self.gap * (len(self.columns) - 1)
        return sum(self._needed(_widest_word)) + gaps <= width

    def _needed(self, measure: Callable[[Text], int]) -> list[int]:
        """Return the largest measure of a line in each column."""
        widths = [0] * len(self.columns)
        for row in [[column.header for column in self.columns], *self._rows]:
            for index, cell in enumerate(row):
                widths[index] = max([widths[index], *map(measure, Group(cell).render(sys.maxsize))])
        return widths

    def _fit(self, available: int) -> list[int]:
        """Return the columns' widths, after narrowing the widest until all fit. Words are broken last."""
        widths = [min(each, max(available, MIN_COLUMN_WIDTH)) for each in self._needed(lambda line: line.width)]
        if sum(widths) <= available:
            return widths
        words = self._needed(_widest_word)
        while sum(widths) > available:
            wide = [index for index, width in enumerate(widths) if width > MIN_COLUMN_WIDTH]
            if not wide:
                break
            wrapping = [index for index in wide if not self.columns[index].no_wrap]
            at_spaces = [index for index in wrapping if widths[index] > words[index]]
            widths[max(reversed(at_spaces or wrapping or wide), key=lambda index: widths[index])] -= 1
        return widths

    def _render_row(self, row: Sequence[Renderable], widths: Sequence[int]) -> Iterator[Text]:
        cells = [Group(cell).render(width) for cell, width in zip(row, widths, strict=False)]
        for parts in itertools.zip_longest(*cells, fillvalue=Text()):
            padded = []
            for part, column, width in zip(parts, self.columns, widths, strict=False):
                spaces = Text(" " * (width - part.width))
                padded.append(spaces + part if column.justify == "right" else part + spaces)
            yield Text(" " * self.gap).join(padded)


def _widest_word(line: Text) -> int:
    return max((Text(word).width for word in line.plain.split()), default=0)


type Renderable = str | Text | Group | Table


class Console:
    """Prints to ``file``, or to stdout. Honours COLUMNS, LINES, NO_COLOR, FORCE_COLOR and TERM=dumb."""

    def __init__(self, file: TextIO | None = None, width: int | None = None) -> None:
        self._file = file or sys.stdout
        self._width = width
        self.is_terminal = self._file.isatty() and os.environ.get("TERM") not in {"dumb", "unknown"}
        self._codes: dict[str, str] = {}
        if self.is_terminal or os.environ.get("FORCE_COLOR"):
            self._codes = EFFECTS if os.environ.get("NO_COLOR") else EFFECTS | COLORS

    @property
    def has_width(self) -> bool:
        return self._file.isatty() or "COLUMNS" in os.environ

    @property
    def width(self) -> int:
        return self._width or (shutil.get_terminal_size().columns if self.has_width else PIPED_WIDTH)

    @property
    def height(self) -> int:
        return shutil.get_terminal_size().lines

    def print(self, *parts: Renderable, soft_wrap: bool = False) -> None:
        """Print the parts below each other. ``soft_wrap`` leaves long lines to the terminal, for copying."""
        lines = Group(*parts or [""]).render(sys.maxsize if soft_wrap else self.width)
        self._write("".join(map(self._format, lines)))

    @contextlib.contextmanager
    def live(self, *, screen: bool = False) -> Iterator[Callable[[Renderable], None]]:
        """Yield a function that draws over its previous output. With ``screen``, restore the screen at the end."""
        drawn = 0

        def draw(view: Renderable) -> None:
            nonlocal drawn
            lines = Group(view).render(self.width)[: self.height - 1]
            text = "".join(self._format(line.render(self.width)[0]) for line in lines)
            self._write((HOME if screen else "\r" + UP * drawn) + ERASE_BELOW + text)
            drawn = len(lines)

        self._write(ENTER_SCREEN if screen else "")
        try:
            yield draw
        finally:
            self._write(LEAVE_SCREEN if screen else "")

    def _format(self, line: Text) -> str:
        pieces = []
        characters = zip(line.plain.rstrip(), line.styles, strict=False)
        for style, run in itertools.groupby(characters, key=lambda pair: pair[1]):
            text = "".join(character for character, _ in run)
            codes = ";".join(self._codes[name] for name in style.split() if name in self._codes)
            pieces.append(f"\x1b[{codes}m{text}\x1b[0m" if codes else text)
        return "".join(pieces) + "\n"

    def _write(self, text: str) -> None:
        if not RULE.encode(self._file.encoding or "utf-8", "ignore"):
            text = text.replace(RULE, "-")
        self._file.write(text)
        self._file.flush()
