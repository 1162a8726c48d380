"""Events state the time zone that the process has when it sends them."""

import json
import time

import pytest
from celery.utils.time import utcoffset

from greenworker.protocol.events import encode_event, encode_events


def test_offset_follows_a_zone_that_is_set_after_the_import() -> None:
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", "JST-9")
            time.tzset()
            _, envelope = encode_events([encode_event("worker-online", {})], "a@b", 1, 1)
            assert json.loads(envelope.body)["utcoffset"] == utcoffset() == -9
    finally:
        time.tzset()
