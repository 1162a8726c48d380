"""The concurrency that has worked for each task name, as workers save it and tell it to each other."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from greenworker.base.units import DAY, HOUR

logger = logging.getLogger(__name__)

PROOF_LIFETIME = DAY + HOUR  # without use; the extra hour lets a daily job find it
MAX_PROOFS = 1_000  # task names in a file or reply
MAX_NUMBER = 1e12


class Proof(NamedTuple):
    """That many runs at once have succeeded, in about ``usual_seconds`` each. The times are Unix times."""

    concurrency: float
    used_at: float  # when at least half as many last ran
    succeeded_at: float
    usual_seconds: float


class StoredProof(NamedTuple):
    """The proof of one node, and the concurrency of all the nodes that were running with it."""

    proof: Proof
    total: float

    def share(self, nodes: int) -> Proof:
        """Return what each of that many nodes may begin with."""
        return self.proof._replace(concurrency=min(self.proof.concurrency, self.total / nodes))


def parse_proofs(rows: Any, now: float) -> dict[str, Proof]:
    """Return the proofs that have not expired, from a mapping of task names to their fields. Skip anything else."""
    if not isinstance(rows, dict):
        return {}
    proofs = {}
    for name, row in itertools.islice(rows.items(), MAX_PROOFS):
        if not (isinstance(row, dict) and all(_is_number(row.get(field)) for field in Proof._fields)):
            logger.debug("Ignoring the proven concurrency of task %.200r: expected numbers for %s", name, Proof._fields)
        elif now < row["used_at"] + PROOF_LIFETIME:
            # Another machine's clock may be ahead.
            times = min(now, row["used_at"]), min(now, row["succeeded_at"])
            proofs[name] = Proof(row["concurrency"], *times, row["usual_seconds"])
    return proofs


def parse_stored_proofs(rows: Mapping[str, Any], now: float) -> dict[str, StoredProof]:
    """Like ``parse_proofs``, for the rows on the broker, which also have a ``total``."""
    proofs = parse_proofs(dict(rows), now)
    return {
        name: StoredProof(proof, rows[name]["total"])
        for name, proof in proofs.items()
        if _is_number(rows[name].get("total"))
    }


def share_of(proofs: Sequence[Proof]) -> Proof:
    """Return a new worker's share of what the others have proven together."""
    return Proof(
        concurrency=sum(each.concurrency for each in proofs) / (len(proofs) + 1),
        used_at=max(each.used_at for each in proofs),
        succeeded_at=max(each.succeeded_at for each in proofs),
        usual_seconds=min(each.usual_seconds for each in proofs),
    )


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and 0 <= value < MAX_NUMBER
