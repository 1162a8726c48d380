"""A project's overrides of ``apply_async`` and ``send_task`` apply to every message that its workers send."""

from __future__ import annotations

import re
from pathlib import Path

from greenworker import App
from greenworker.settings import load_settings
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.worker import Worker, environment

SHOP = load_program("overridden_sending/shop")


def test_overrides_apply_to_links_chains_retries_beat_and_bulk(tmp_path: Path) -> None:
    with Worker(tmp_path, app="shop:app", files={"shop.py": SHOP}, arguments=["-B"]) as worker:
        settings = load_settings(config_files=[tmp_path / "worker.ini"], environ=environment(tmp_path, {}))
        with App("client", settings=settings, set_as_current=False) as client:
            # Sent by another app, which adds no headers to these messages.
            link, last = client.signature("shop.note", ("link",), immutable=True), client.signature("shop.note")
            client.send_task("shop.note", ("first",), link=link, chain=[last])
            client.send_task("shop.retried")
            client.send_task("shop.fails", link_error=client.signature("shop.note", ("errback",), immutable=True))
        words = {"first", "link", "next", "retry", "errback", "bulk", "beat"}

        def ran() -> dict[str, str]:
            return dict(re.findall(r"^ran (\S+) (.+)$", worker.output, re.MULTILINE))

        wait_until(lambda: set(ran()) == words, 20.0, state=lambda: worker.output)
        assert worker.stop() == 0
    assert ran() == {
        **dict.fromkeys(words, "acme shop.note"),
        "first": "None None",
        "retry": "acme shop.retried",
    }
