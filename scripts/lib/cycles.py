"""Finds import cycles in the package. scripts/check runs this module, and fails if there are any.

Imports under TYPE_CHECKING count, because readers have to follow them too. import-linter's acyclic_siblings contract is
not used: it suggests imports to remove, but does not show the cycle.
"""

from __future__ import annotations

import itertools
import sys

import grimp

from greenworker.settings.urls import BROKERS

PACKAGE = "greenworker"
DRIVERS = f"{PACKAGE}.broker.drivers"


def groups(graph: grimp.ImportGraph) -> list[list[str]]:
    """Return each group of modules that import each other, directly or indirectly."""
    upstream = {module: graph.find_upstream_modules(module) for module in graph.modules}
    found = {frozenset({module, *(m for m in upstream[module] if module in upstream[m])}) for module in upstream}
    return sorted(sorted(group) for group in found if len(group) > 1)


def shortest_cycle(graph: grimp.ImportGraph, group: list[str]) -> tuple[str, ...]:
    """Return the shortest cycle in ``group``. Each module imports the next, and the first is repeated at the end."""
    cycles = (
        (*chain, chain[0])
        for module in group
        for importer in sorted(graph.find_modules_that_directly_import(module))
        if (chain := graph.find_shortest_chain(module, importer)) is not None
    )
    return min(cycles, key=len)


def lines(graph: grimp.ImportGraph, cycle: tuple[str, ...]) -> list[str]:
    """Return the import statements that form ``cycle``, each with its file and line."""
    imports = [graph.get_import_details(importer=a, imported=b)[0] for a, b in itertools.pairwise(cycle)]
    places = [f"{each['importer'].replace('.', '/')}.py:{each['line_number']}" for each in imports]
    width = max(map(len, places))
    return [f"  {place:{width}}  {each['line_contents']}" for place, each in zip(places, imports, strict=True)]


def main() -> int:
    """Return the exit code."""
    graph = grimp.build_graph(PACKAGE, cache_dir=None)
    for kind in BROKERS:  # imported by name, which grimp does not see
        driver = f"{PACKAGE}.broker.{kind.driver}.driver"
        graph.add_import(importer=DRIVERS, imported=driver, line_number=1, line_contents=f"import_module({driver!r})")
    found = groups(graph)
    for group in found:
        folders = sorted({module.split(".")[1] for module in group})
        print(f"{len(group)} modules in {', '.join(folders)} import each other; the shortest cycle:")
        print("\n".join(lines(graph, shortest_cycle(graph, group))))
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
