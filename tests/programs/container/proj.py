"""A Celery project without a broker URL: the container's environment has it."""

from pathlib import Path

from celery import Celery

app = Celery("proj")


@app.task
def spin(folder):
    """Block the event loop until the test lets go."""
    Path(folder, "started").touch()
    while not Path(folder, "released").exists():
        pass
    Path(folder, "finished").touch()
