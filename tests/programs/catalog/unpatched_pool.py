"""Prints the green libraries that preparing a pool has imported."""

import sys

from greenworker.green.patching import GREEN_POOLS, blocking_drivers, patch

assert patch(sys.argv[1]) == ()
assert blocking_drivers(sys.argv[1]) == ()
print([name for name in GREEN_POOLS if name in sys.modules])
