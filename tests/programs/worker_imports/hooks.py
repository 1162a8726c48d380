import sys

from greenworker.base.catalog.integrations import INTEGRATIONS
from greenworker.integrations.registry import registry

before = set(sys.modules)
registry.import_hooks()
print(*sorted({row.module for row in INTEGRATIONS.values()} & (set(sys.modules) - before)))
