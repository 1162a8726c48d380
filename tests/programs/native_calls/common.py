from greenworker.green.backends import library
from tests.support.patched import POOL

native = library(POOL).original
