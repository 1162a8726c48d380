"""Runs each task of a module up to five times, as a worker's process would, and writes ``results.json``."""

import importlib
import json
import sys
from pathlib import Path

from greenworker.watch.celery_runs import CeleryWatch

watch = CeleryWatch(in_tests=False)
watch.shared_places = ["service.level", "compared.tokens"]
module = importlib.import_module(sys.argv[1])
results = {}
for name, task in sorted(module.app.tasks.items()):
    if name.startswith("celery."):
        continue
    for number in range(1, 6):
        task.apply([7 if name.endswith("_in_a_burst") else number]).get()
        if watch.examinations[name].is_over:
            break
    hazards = [each for each in watch.hazards.all() if each.task == name]
    results[name] = watch.examinations[name].is_complete, hazards
Path("results.json").write_text(json.dumps(results))
