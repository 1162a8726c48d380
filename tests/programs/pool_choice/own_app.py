"""An App of greenworker's own."""

import json
import os
from pathlib import Path

from greenworker import App

app = App("project")
with Path("imports").open("a") as imports:
    imports.write("imported\n")


@app.task(name="project.where", **json.loads(os.environ.get("OPTIONS", "{}")))
def where():
    return os.getpid()
