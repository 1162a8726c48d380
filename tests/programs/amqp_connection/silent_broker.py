import sys
import time

from tests.programs.amqp_common import refusal

for scheme in ("amqp", "amqps"):
    began = time.monotonic()
    error = refusal(f"{scheme}://guest:guest@127.0.0.1:{sys.argv[2]}//", connect_timeout=0.5)
    assert "no answer within [broker] connect_timeout" in str(error), error
    assert time.monotonic() - began < 3
