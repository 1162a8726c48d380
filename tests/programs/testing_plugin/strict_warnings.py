"""The tests of a project that makes warnings errors. LIBRARY names a module that imports eventlet."""

import importlib
import os
import sys
import warnings

import pytest


def test_import_and_fork():
    importlib.import_module(os.environ["LIBRARY"])
    assert not sys.modules["eventlet"].patcher.is_monkey_patched("socket")
    if not os.fork():
        os._exit(0)
    os.wait()


def test_other_warnings_are_still_errors():
    with pytest.raises(DeprecationWarning):
        warnings.warn("the project's own", DeprecationWarning, stacklevel=1)
