"""A module that a project has twice, as ``first`` and ``second``. Their code objects compare equal."""

import importlib

from search import app


class Options:
    def load(self):
        self.module = __name__
        return self.module


@app.task
def use_both():
    return [importlib.import_module(name).Options().load() for name in ("first", "second")]
