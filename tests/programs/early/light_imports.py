import sys

before = set(sys.modules)
from greenworker.settings.early import find_pool

assert find_pool(["worker", "-P", "solo", "-C", "/nope.ini"], {}) == "solo"
patched = {"socket", "_socket", "threading", "ssl", "_ssl", "select", "selectors", "subprocess", "queue", "logging"}
print(sorted((set(sys.modules) - before) & patched))
