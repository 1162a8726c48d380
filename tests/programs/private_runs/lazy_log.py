"""Tasks that add log handlers, and never remove them."""

import logging
from pathlib import Path

from project import app, meet, wait_for


@app.task(name="journals")
def journals(line, until):
    journal = logging.getLogger("journal")
    if not journal.handlers:
        journal.addHandler(logging.FileHandler("journal.log"))
    journal.warning(line)
    Path(f"{line}-journaled").touch()
    wait_for(*until)


@app.task(name="leaves_handler")
def leaves_handler(name, batch):
    jobs = logging.getLogger("jobs")
    jobs.addHandler(logging.FileHandler(f"{name}.log"))
    meet(name, batch, "added")
    jobs.warning(name)
    meet(name, batch, "logged")
    return Path(f"{name}.log").read_text()
