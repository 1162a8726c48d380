"""Run the task of each module that the arguments name, all at once, each for another customer."""

import importlib
import sys
import threading

tasks = [importlib.import_module(f"partners.{module}").deliver.run for module in sys.argv[1:]]
for number, task in enumerate(tasks):
    threading.Thread(target=task, args=(number, f"customer{number}")).start()
