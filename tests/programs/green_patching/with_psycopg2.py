from tests.support.patched import POOL
import sys

assert POOL == "eventlet" or "psycopg2" not in sys.modules, "5 MB for an app that may not use it"
import psycopg2
from psycopg2.extensions import get_wait_callback
from greenworker.green.patching import blocking_drivers

assert get_wait_callback() is not None
assert "psycopg2" not in [finding.module for finding in blocking_drivers(POOL)]
