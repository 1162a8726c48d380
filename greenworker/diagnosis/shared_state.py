"""Reports the lines at which tasks change state that they would share in green threads."""

from __future__ import annotations

from collections.abc import Iterator

from greenworker.diagnosis.model import OK, WARNING, Deployment, Finding


def check_shared_state(found: Deployment) -> Iterator[Finding]:
    rows = [row for node in found.vitals.values() for row in node.get("shared_state", ())]  # an older node has none
    rows.sort(key=lambda row: (row["task"], not row["is_isolated"], row["is_firm"], row["needs_restart"]))
    gravest = {(row["task"], row["expression"]): row for row in rows}
    for row in gravest.values():
        if row["is_isolated"]:
            yield Finding(OK, "shared state", f"{row['text']}, but it has isolation = process")
        else:
            yield Finding(WARNING, "shared state", row["text"], row["fix"], "shared_state", row["task"])
