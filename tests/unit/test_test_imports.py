"""Test modules do not import each other: one would then need all the packages that the other needs."""

import re

import pytest

from tests.support.worker import REPOSITORY

# Parsing all the files would take seconds.
IMPORT = re.compile(r"^ *(?:from (?:tests\b|\.)\S* import (?:\([^)]*|.*)|import tests\..*)", re.MULTILINE)


def imported_tests(source):
    return re.findall(r"\btest_\w+", " ".join(IMPORT.findall(source)))


def test_nothing_imports_a_test_module():
    for path in (REPOSITORY / "tests").rglob("*.py"):
        found = imported_tests(path.read_text())
        assert not found, f"{path} imports {', '.join(found)}: move what they share to tests/support"


@pytest.mark.parametrize(
    "source",
    [
        "from tests.unit.test_other import helper",
        "from tests.unit import (\n    conftest,\n    test_other,\n)",
        "def test_it():\n    import tests.unit.test_other",
        "from .test_other import helper",
    ],
)
def test_each_form_of_import_is_found(source):
    assert imported_tests(source) == ["test_other"]
