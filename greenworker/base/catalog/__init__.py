"""The catalog of everything that greenworker patches in other packages, and of every private name that it uses.

``rows`` explains the fields of a row, and ``guard`` checks a row against the installed version. The other modules are
tables. docs/reference/patches.md sums them up, and tests/conformance/test_catalog.py compares them with the source and
with a live worker.

Rule: this package is imported before monkey-patching, so importing it must not import any of those packages.
"""
