"""Beat on a broker that cannot hold a lease. As with Celery, every beat sends, and keeps its progress in a file."""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping, Sequence
from pathlib import Path

from greenworker.broker.beat import Progress, Tick
from greenworker.broker.publisher import Publisher
from greenworker.errors import PublishError

logger = logging.getLogger(__name__)


class LocalBeatStore:
    """A BeatStore (broker/beat.py) that always leads. A crash between sending and saving repeats that run."""

    def __init__(self, publisher: Publisher, path: Path) -> None:
        self._publisher = publisher
        self._path = path
        self._progress = self._load()
        self._has_led = False
        self._save_failed = False

    def lead(self) -> bool:
        if not self._has_led:
            self._has_led = True
            logger.warning(
                "Beat: this broker cannot hold a lease. Run only one beat, including workers with -B, or each of them "
                "will send every periodic task"
            )
        return True

    def has_leader(self) -> bool:
        return self._has_led  # other nodes cannot be seen

    def progress(self) -> dict[str, Progress]:
        return dict(self._progress)

    def begin(self, progress: Mapping[str, Progress]) -> bool:
        self._progress = dict(progress)
        self._save()
        return True

    def send(self, ticks: Sequence[Tick]) -> bool:
        try:
            self._publisher.publish(message for tick in ticks for message in tick.messages)
        except PublishError as exc:
            unpublished = set(exc.unpublished or ())
            self._record([tick for tick in ticks if unpublished.isdisjoint(tick.messages)])
            raise
        self._record(ticks)
        return True

    def close(self) -> None:
        self._publisher.close()

    def _record(self, ticks: Sequence[Tick]) -> None:
        self._progress.update({tick.name: tick.progress for tick in ticks})
        self._save()

    def _load(self) -> dict[str, Progress]:
        try:
            stored = json.loads(self._path.read_text())
            return {name: Progress.parse(text) for name, text in stored.items()}
        except (FileNotFoundError, NotADirectoryError):  # beat has not run here yet
            return {}
        except (OSError, ValueError, AttributeError) as exc:
            logger.warning("Beat cannot read %s, so the schedule starts from now: %s", self._path, exc)
            return {}

    def _save(self) -> None:
        temporary = self._path.with_suffix(".new")
        try:
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            temporary.write_text(json.dumps({name: str(each) for name, each in self._progress.items()}))
            temporary.replace(self._path)
        except OSError as exc:  # a read-only container must still send its tasks
            if not self._save_failed:
                logger.warning(
                    "Beat cannot save its progress, so a restart may skip or repeat a run. Set [worker] "
                    "state_directory to a writable directory: %s",
                    exc,
                )
            self._save_failed = True
