from tests.support.patched import POOL
import sys

sys.path.insert(0, sys.argv[1])
from greenworker.green.patching import blocking_drivers

assert blocking_drivers(POOL) == ()
import psycopg2
import pycurl
import pylibmc
import zmq.green

for finding in blocking_drivers(POOL):
    print(finding)
