"""Annotations are not evaluated where only the parameters matter."""

import subprocess
import sys

import pytest

from tests.support.programs import load_program
from tests.support.worker import environment


@pytest.mark.skipif(sys.version_info < (3, 14), reason="older versions evaluate annotations at the definition")
def test_annotations_may_name_what_is_not_defined(tmp_path):
    command = [sys.executable, "-c", load_program("annotations/lazy")]
    output = subprocess.check_output(command, env=environment(tmp_path, {}), text=True, timeout=60)
    assert output.split() == ["2", "TypeError", "Later(cents=3)"]
