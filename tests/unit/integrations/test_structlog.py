"""The warning about structlog appears exactly when it logs local variables."""

from __future__ import annotations

import logging
import sys

import pytest

from greenworker.integrations.structlog import structlog_warnings


@pytest.fixture
def forget_structlog():
    """It looks for rich only when it is imported."""
    yield
    for name in [name for name in sys.modules if name.startswith("structlog")]:
        del sys.modules[name]


@pytest.mark.usefixtures("forget_structlog")
@pytest.mark.parametrize("through_logging", [False, True])
@pytest.mark.parametrize("case", ["console", "no rich", "no locals", "plain", "formatted", "json"])
def test_warning_matches_the_log(monkeypatch, capsys, case, through_logging):
    if case == "no rich":
        monkeypatch.setitem(sys.modules, "rich", None)
    import structlog
    from structlog import dev, processors, stdlib

    chain = {
        "no locals": lambda: [dev.ConsoleRenderer(exception_formatter=dev.RichTracebackFormatter(show_locals=False))],
        "plain": lambda: [dev.ConsoleRenderer(exception_formatter=dev.plain_traceback)],
        "formatted": lambda: [processors.format_exc_info, dev.ConsoleRenderer()],
        "json": lambda: [processors.JSONRenderer()],
    }.get(case, lambda: [dev.ConsoleRenderer()])()
    if through_logging:
        handler = logging.StreamHandler(sys.stdout)
        handler.setFormatter(stdlib.ProcessorFormatter(processors=chain))
        monkeypatch.setattr(logging.getLogger("logins"), "handlers", [handler])
        structlog.configure([stdlib.ProcessorFormatter.wrap_for_formatter], logger_factory=stdlib.LoggerFactory())
    else:
        structlog.configure(chain)
    token = "s3cret".upper()
    try:
        raise OSError("away")
    except OSError:
        structlog.get_logger("logins").exception("failed")
    assert (token in capsys.readouterr().out) == bool(structlog_warnings()) == (case == "console")
