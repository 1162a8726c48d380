import importlib

from greenworker.green.patching import call_when_imported

call_when_imported("colorsys", lambda: print("first"))
call_when_imported("colorsys", lambda: print("second"))
importlib.import_module("colorsys")
