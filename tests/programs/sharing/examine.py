"""Examines each task of a module up to five times, and writes the last results to ``results.json``."""

import importlib
import json
import sys
from pathlib import Path

from greenworker.watch.shared_state.examination import Examiner
from greenworker.watch.shared_state.source import ProjectCode

module = importlib.import_module(sys.argv[1])
examiner = Examiner(ProjectCode([module.__name__]), cleared=["service.level", "compared.tokens"])
results = {}
for name, task in sorted(module.app.tasks.items()):
    if name.startswith("celery."):
        continue
    for number in range(1, 6):
        with examiner.examining(name, is_warm=number > 1):
            task.apply([7 if name.endswith("_in_a_burst") else number]).get()
        results[name] = examiner.result
        if examiner.result[1]:
            break
Path("results.json").write_text(json.dumps(results))
