"""Generates Celery settings and workflows from a seed, for ``tests/programs/differential/project.py`` to run.

A program is a tree of JSON values. Each task's id is its path in that tree, so two workers see the same ids.
"""

from __future__ import annotations

import itertools
import random
from typing import Any

import celery

Node = dict[str, Any]

# Most of these are translated into a setting of greenworker while Celery's code reads them too.
SETTINGS = {
    "result_expires": 6000,
    "result_extended": True,
    "task_acks_late": True,
    "task_compression": "gzip",
    "task_default_queue": "other",
    "task_ignore_result": True,
    "task_send_sent_event": True,
    "task_soft_time_limit": 500,
    "task_time_limit": 600,
    "task_track_started": True,
    "timezone": "Asia/Kathmandu",
    "worker_max_tasks_per_child": 40,
}
NAMES = "plain", "plain", "late", "quiet", "brief", "wrapped"
VALUES = "none", "number", "text", "long", "nested", "date", "unserializable"
ERRORS = "value", "os", "ignore", "cancelled", "generator"
OPTIONS = {"headers": {"tenant": "a"}, "shadow": "nickname", "time_limit": 400, "ignore_result": True}


def task(name: str = "plain", *steps: list[Any], **fields: Any) -> Node:
    return {"kind": "task", "name": name, "steps": list(steps), **fields}


def workflow(kind: str, *parts: Node) -> Node:
    """The last part of a chord is its body."""
    return {"kind": kind, "parts": list(parts)}


# Programs that have once differed. Every seed runs them.
REGRESSIONS = [
    task("late", ["raise", "cancelled"], link_error=task()),
    task("plain", ["send", task()], ["retry"], ["request"]),
    task("brief", ["return", "long"]),
    task("plain", ["call", task("plain", ["request"])], ["request"]),
    workflow("chord", task("quiet", ["return", "unserializable"]), task(), task()),
    workflow("chord", task(), workflow("chain", task("plain", ["request"]), task())),
]


def draw_settings(seed: int) -> dict[str, Any]:
    """Return about half of SETTINGS. An odd seed has those that the even one before it lacks."""
    chosen = random.Random(seed // 2).sample(sorted(SETTINGS), len(SETTINGS) // 2)
    return {name: value for name, value in SETTINGS.items() if (name in chosen) == (seed % 2 == 0)}


def draw_programs(seed: int, count: int) -> list[Node]:
    """Return REGRESSIONS and ``count`` other programs, with ids."""
    rng = random.Random(seed)
    programs = itertools.chain(REGRESSIONS, (_draw_node(rng, depth=2) for _ in range(count)))
    return [_with_ids(program, f"p{number}") for number, program in enumerate(programs)]


def _draw_node(rng: random.Random, depth: int) -> Node:
    kind = rng.choice(["task", "task", "chain", "group", "chord"]) if depth else "task"
    if kind == "task":
        return _draw_task(rng, depth)
    if kind == "chord":  # nested ones end differently on purpose, and have tests of their own
        header = [_draw_task(rng, depth=0) for _ in range(rng.randint(1, 3))]
        steps = [_draw_task(rng, depth=0) for _ in range(2)]
        return workflow(kind, *header, rng.choice([steps[0], workflow("chain", *steps)]))
    return workflow(kind, *(_draw_task(rng, depth - 1) for _ in range(rng.randint(2, 3))))


def _draw_task(rng: random.Random, depth: int) -> Node:
    steps: list[list[Any]] = [[action] for action in ("retry", "request", "event", "state") if rng.random() < 0.25]
    if depth and rng.random() < 0.3:
        steps.append(["send", _draw_node(rng, depth - 1)])
    if rng.random() < 0.1:
        steps.append(["call", task(rng.choice(NAMES), ["request"])])
    endings: list[list[Any]] = [["return", rng.choice(VALUES)]] * 3 + [["raise", rng.choice(ERRORS)]]
    if depth:
        endings.append(["replace", _draw_task(rng, depth=0)])
    options = {name: value for name, value in OPTIONS.items() if rng.random() < 0.1}
    links = {name: task("plain", ["request"]) for name in ("link", "link_error") if rng.random() < 0.15}
    return task(rng.choice(NAMES), *steps, rng.choice(endings), options=options, **links)


def _with_ids(node: Node, path: str) -> Node:
    node = {**node, "id": path}
    if node["kind"] != "task":
        labels = [str(number) for number in range(len(node["parts"]))]
        if node["kind"] == "chord":
            labels = [*(f"part{label}" for label in labels[:-1]), "body"]
        node["parts"] = [_with_ids(part, f"{path}.{label}") for part, label in zip(node["parts"], labels, strict=True)]
        return node
    node["steps"] = [
        [action, *(_with_ids(each, f"{path}.{action}") if isinstance(each, dict) else each for each in details)]
        for action, *details in node["steps"]
    ]
    for name in node.keys() & {"link", "link_error"}:
        node[name] = _with_ids(node[name], f"{path}.{name}")
    return node


def build(app: celery.Celery, node: Node) -> Any:
    """Return the signature of a program."""
    parts = [build(app, part) for part in node.get("parts", ())]
    match node["kind"]:
        case "chain":
            return celery.chain(*parts, app=app)
        case "group":
            return celery.group(parts, app=app)
        case "chord":
            return celery.chord(parts[:-1], parts[-1], app=app)
    script = {"id": node["id"], "steps": node["steps"]}
    signature = app.signature(node["name"], kwargs={"script": script}).set(
        task_id=node["id"], **node.get("options", {})
    )
    if "link" in node:
        signature.link(build(app, node["link"]))
    if "link_error" in node:
        signature.link_error(build(app, node["link_error"]))
    return signature


def show(value: Any) -> str:
    """Return a text with the value's content and types, which does not depend on the order of keys."""
    if isinstance(value, dict):
        return "{" + ", ".join(sorted(f"{key!r}: {show(item)}" for key, item in value.items())) + "}"
    if isinstance(value, list | tuple):
        return f"{type(value).__name__}({', '.join(map(show, value))})"
    if isinstance(value, str) and "Traceback (most recent call last)" in value:
        return f"<traceback of {value.strip().splitlines()[-1]}>"
    if isinstance(value, celery.app.task.Context):
        return f"<request of {value.id}>"
    return repr(value)
