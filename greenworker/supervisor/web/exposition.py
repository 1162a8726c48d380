"""Rendering of the metrics in Prometheus' exposition formats.

The official client negotiates the format and renders each metric once, with placeholders for labels and numbers. Each
scrape then fills in these templates. Letting the client render every scrape took 90 ms for 200 tasks.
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
from greenworker.supervisor.web.metrics import EXPORTED_BOUNDS, METRICS, TASK_METRIC_PREFIX, Labels, MetricRow
from greenworker.supervisor.web.overview import Overview

OPENMETRICS = "application/openmetrics-text; version=1.0.0"
END = b"# EOF\n"  # the last line in that format
FORMAT_CACHE_SIZE = 8  # distinct Accept headers
LABEL_CACHE_SIZE = 4_096  # series whose escaped labels are cached
_PLACEHOLDER = re.compile(rb'(?<=")@(\d+)@(?=")|(?<= )(\d+)(?:\.0)?$', re.MULTILINE)  # placeholder of a label or number

Encode = Callable[[Any], bytes]


@record
class MetricTemplate:
    """The template of one metric.

    ``head`` has its HELP and TYPE lines. ``lines`` is the ``%`` format of one time series, and ``pick`` selects the
    arguments for it from the series' label values and numbers.
    """

    row: MetricRow
    head: bytes
    lines: bytes
    pick: Callable[[Sequence[Any]], Any]


@record
class ExpositionFormat:
    """The templates of all metrics in one exposition format, and its trailer."""

    content_type: str
    per_task: Sequence[MetricTemplate]
    others: Sequence[MetricTemplate]
    end: bytes


class Exposition:
    """Renders the metrics. Per-task metrics are most of the text, so they are cached until another task finishes."""

    def __init__(self, overview: Overview) -> None:
        self._overview = overview
        self._cached: tuple[str, int, bytes] = ("", -1, b"")  # content type, version of the totals, text

    def text(self, accept: str) -> tuple[bytes, str]:
        """Return the metrics in the best format that ``accept`` allows, and its content type."""
        chosen, version = _format(accept), self._overview.totals.version
        if self._cached[:2] != (chosen.content_type, version):
            self._cached = chosen.content_type, version, self._fill(chosen.per_task)
        return self._cached[2] + (self._fill(chosen.others) + chosen.end), chosen.content_type

    def _fill(self, templates: Sequence[MetricTemplate]) -> bytes:
        parts = []
        for template in templates:
            lines, pick, series = template.lines, template.pick, template.row.read(self._overview)
            parts.append(template.head)
            parts += [lines % pick((*_escaped(each[0]), *each[1:-1], float(each[-1]))) for each in series]
        return b"".join(parts)


@lru_cache(LABEL_CACHE_SIZE)
def _escaped(labels: Labels) -> tuple[bytes, ...]:
    """Escape label values. All formats do this the same way."""
    escaped = (each.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"") for each in labels)
    return tuple(each.encode(errors="replace") for each in escaped)


@lru_cache(FORMAT_CACHE_SIZE)
def _format(accept: str) -> ExpositionFormat:
    encode, content_type = choose_encoder(accept)
    try:
        per_task = [_template(row, encode) for row in METRICS if row.name.startswith(TASK_METRIC_PREFIX)]
        others = [_template(row, encode) for row in METRICS if not row.name.startswith(TASK_METRIC_PREFIX)]
        return ExpositionFormat(content_type, per_task, others, _render(encode))
    except NotImplementedError:  # the client negotiated an OpenMetrics version that it cannot render yet
        return _format(OPENMETRICS)


def _template(row: MetricRow, encode: Encode) -> MetricTemplate:
    lines = _render(encode, _with_placeholders(row)).removesuffix(END).splitlines(keepends=True)
    head = b"".join(line for line in lines if line.startswith(b"#"))
    samples = b"".join(line for line in lines if not line.startswith(b"#"))
    indexes = [int(label or number) for label, number in _PLACEHOLDER.findall(samples)]

    def specifier(placeholder: re.Match[bytes]) -> bytes:
        """Return the ``%`` specifier. All numbers but the last are integers, which format three times faster."""
        return b"%b" if placeholder[1] else b"%a" if int(placeholder[2]) == max(indexes) else b"%d.0"

    return MetricTemplate(row, head, _PLACEHOLDER.sub(specifier, samples), itemgetter(*indexes))


def _with_placeholders(row: MetricRow) -> Metric:
    """Return the metric with one time series, in which each label and number is its own index."""
    labels, first = [f"@{index}@" for index in range(len(row.labels))], len(row.labels)
    if row.kind == "histogram":
        buckets = [(bound, index) for index, bound in enumerate([*map(str, EXPORTED_BOUNDS), "+Inf"], first)]
        histogram = HistogramMetricFamily(row.name, row.help, labels=row.labels)
        histogram.add_metric(labels, buckets, first + len(buckets))
        return histogram
    family = (CounterMetricFamily if row.kind == "counter" else GaugeMetricFamily)(
        row.name, row.help, labels=row.labels
    )
    family.add_metric(labels, first)
    return family


def _render(encode: Encode, *metrics: Metric) -> bytes:
    return encode(SimpleNamespace(collect=lambda: metrics))
