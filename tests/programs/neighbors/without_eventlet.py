"""As sitecustomize, hides eventlet."""

import sys


class Uninstalled:
    def find_spec(self, name, *args):
        if name == "eventlet":
            raise ModuleNotFoundError("No module named 'eventlet'", name=name)


sys.meta_path.insert(0, Uninstalled())
