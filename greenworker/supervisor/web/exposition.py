"""Writes the metrics in the format that Prometheus asks for.

The official client chooses the format, and writes each metric once, with marks in place of labels and numbers. Each
scrape fills these forms in. Road not taken: to have it write every scrape, which took 90 ms for 200 tasks.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import lru_cache
from operator import itemgetter
from types import SimpleNamespace
from typing import Any

from prometheus_client import Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

from greenworker.base.records import record
from greenworker.supervisor.web.metrics import METRICS, OF_TASKS, TOLD_BOUNDS, Labels, Row
from greenworker.supervisor.web.overview import Overview

OPENMETRICS = "application/openmetrics-text; version=1.0.0"
END = b"# EOF\n"  # of a text in that format
KNOWN_FORMATS = 8  # values of the header Accept
KNOWN_SERIES = 4_096  # whose labels are kept as they are written
_MARK = re.compile(rb'(?<=")@(\d+)@(?=")|(?<= )(\d+)(?:\.0)?$', re.MULTILINE)  # of a label's value, or of a number

Encode = Callable[[Any], bytes]


@record
class Form:
    """``head`` describes a metric. ``lines``, those of one time series, are filled in by ``%`` with what ``pick`` takes
    out of the values of its labels and its numbers.
    """

    row: Row
    head: bytes
    lines: bytes
    pick: Callable[[Sequence[Any]], Any]


@record
class Format:
    """The forms of all metrics, and what follows them."""

    content_type: str
    of_tasks: Sequence[Form]
    others: Sequence[Form]
    end: bytes


class Exposition:
    """The metrics of tasks are most of all, so their text is kept until another task has ended."""

    def __init__(self, overview: Overview) -> None:
        self._overview = overview
        self._kept: tuple[str, int, bytes] = ("", -1, b"")  # content type, version of the totals, text

    def text(self, accept: str) -> tuple[bytes, str]:
        """The metrics in the best of the formats that ``accept`` names, and its content type."""
        chosen, version = _format(accept), self._overview.totals.version
        if self._kept[:2] != (chosen.content_type, version):
            self._kept = chosen.content_type, version, self._filled(chosen.of_tasks)
        return self._kept[2] + (self._filled(chosen.others) + chosen.end), chosen.content_type

    def _filled(self, forms: Sequence[Form]) -> bytes:
        parts = []
        for form in forms:
            lines, pick, series = form.lines, form.pick, form.row.read(self._overview)
            parts.append(form.head)
            parts += [lines % pick((*_escaped(each[0]), *each[1:-1], float(each[-1]))) for each in series]
        return b"".join(parts)


@lru_cache(KNOWN_SERIES)
def _escaped(labels: Labels) -> tuple[bytes, ...]:
    """The values of labels, as all formats write them."""
    escaped = (each.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"") for each in labels)
    return tuple(each.encode(errors="replace") for each in escaped)


@lru_cache(KNOWN_FORMATS)
def _format(accept: str) -> Format:
    encode, content_type = choose_encoder(accept)
    try:
        of_tasks = [_form(row, encode) for row in METRICS if row.name.startswith(OF_TASKS)]
        others = [_form(row, encode) for row in METRICS if not row.name.startswith(OF_TASKS)]
        return Format(content_type, of_tasks, others, _written(encode))
    except NotImplementedError:  # a version of OpenMetrics that the client agrees to, and cannot write yet
        return _format(OPENMETRICS)


def _form(row: Row, encode: Encode) -> Form:
    lines = _written(encode, _marked(row)).removesuffix(END).splitlines(keepends=True)
    head = b"".join(line for line in lines if line.startswith(b"#"))
    samples = b"".join(line for line in lines if not line.startswith(b"#"))
    places = [int(label or number) for label, number in _MARK.findall(samples)]

    def blank(mark: re.Match[bytes]) -> bytes:
        """All numbers but the last are whole, and those are written in a third of the time."""
        return b"%b" if mark[1] else b"%a" if int(mark[2]) == max(places) else b"%d.0"

    return Form(row, head, _MARK.sub(blank, samples), itemgetter(*places))


def _marked(row: Row) -> Metric:
    """The metric with one time series, each of whose labels and numbers is its own place among these."""
    labels, first = [f"@{place}@" for place in range(len(row.labels))], len(row.labels)
    if row.kind == "histogram":
        buckets = [(bound, place) for place, bound in enumerate([*map(str, TOLD_BOUNDS), "+Inf"], first)]
        histogram = HistogramMetricFamily(row.name, row.help, labels=row.labels)
        histogram.add_metric(labels, buckets, first + len(buckets))
        return histogram
    family = (CounterMetricFamily if row.kind == "counter" else GaugeMetricFamily)(
        row.name, row.help, labels=row.labels
    )
    family.add_metric(labels, first)
    return family


def _written(encode: Encode, *metrics: Metric) -> bytes:
    return encode(SimpleNamespace(collect=lambda: metrics))
