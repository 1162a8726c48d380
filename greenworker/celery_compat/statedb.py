"""Reads the revokes that Celery's worker has saved with ``--statedb``, so that those tasks stay revoked."""

from __future__ import annotations

import glob
import logging
import pickle
import shelve
import time
import zlib
from pathlib import Path

from celery.utils.nodenames import node_format

logger = logging.getLogger(__name__)


def saved_revokes(template: str, node: str, max_age: float) -> list[str]:
    """Return the task ids, unless the file is older than ``max_age``, which is 0 for no limit."""
    path = Path(node_format(template, node))
    try:
        files = list(path.parent.glob(f"{glob.escape(path.name)}*"))  # some kinds of dbm add a suffix
        if not files or (max_age and max(each.stat().st_mtime for each in files) < time.time() - max_age):
            logger.info("Celery's --statedb %s is missing or too old, so no revokes are adopted", path.absolute())
            return []
        with shelve.open(str(path), "r") as saved:
            ids = list(pickle.loads(zlib.decompress(saved["zrevoked"]))) if "zrevoked" in saved else []
    except Exception as exc:  # dbm and pickle raise errors of many kinds
        logger.warning(
            "Cannot read the revokes in Celery's --statedb %s, so those tasks may run: %r. If Celery's worker is still "
            "using that file, this worker gets them from there",
            path,
            exc,
        )
        return []
    logger.info("Adopting %d revoke(s) from Celery's --statedb %s", len(ids), path)
    return ids
