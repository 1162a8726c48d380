import sys

before = set(sys.modules)
from greenworker.cli.pool_choice import choose_pool

assert choose_pool(["worker", "-P", "solo", "-C", "/nope.ini"], {}) == "solo"
assert choose_pool(["worker", "-A", "no_such_project.celery"], {}) == "threads"
patched = {"socket", "_socket", "threading", "ssl", "_ssl", "select", "selectors", "subprocess", "queue", "logging"}
print(sorted((set(sys.modules) - before) & patched))
