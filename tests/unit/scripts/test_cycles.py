"""scripts/lib/cycles finds groups of modules that import each other and shows the shortest import cycle."""

from __future__ import annotations

import grimp

from scripts.lib.cycles import groups, lines, shortest_cycle


def graph_of(*imports: tuple[str, str]) -> grimp.ImportGraph:
    graph = grimp.ImportGraph()
    for number, (importer, imported) in enumerate(imports, start=1):
        graph.add_import(importer=importer, imported=imported, line_number=number, line_contents=f"import {imported}")
    return graph


def test_acyclic_graph_has_no_groups() -> None:
    assert groups(graph_of(("p.a", "p.b"), ("p.b", "p.c"), ("p.a", "p.c"))) == []


def test_cycles_joined_by_one_way_import_are_separate_groups() -> None:
    graph = graph_of(("p.a", "p.b"), ("p.b", "p.a"), ("p.b", "p.c"), ("p.c", "p.d"), ("p.d", "p.c"))
    assert groups(graph) == [["p.a", "p.b"], ["p.c", "p.d"]]


def test_shortest_cycle_is_shown_with_its_imports() -> None:
    graph = graph_of(("p.a", "p.b"), ("p.b", "p.c"), ("p.c", "p.a"), ("p.c", "p.b"))
    [group] = groups(graph)
    cycle = shortest_cycle(graph, group)
    assert cycle == ("p.b", "p.c", "p.b")
    assert lines(graph, cycle) == ["  p/b.py:2  import p.c", "  p/c.py:4  import p.b"]
