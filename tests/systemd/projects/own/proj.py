"""A project with greenworker's own App, which names its INI file if it has one. As a program, it is the web process."""

import sys
from pathlib import Path

from greenworker import App

HERE = Path(__file__).parent
CONFIG = HERE / "proj.ini"
app = App("proj", config=CONFIG if CONFIG.exists() else None)


@app.task(name="add")
def add(x, y):
    return x + y


@app.task(name="where")
def where():
    """Return the folders of the project's code and of its virtual environment."""
    return f"{HERE.resolve()} {Path(sys.prefix).parent}"


if __name__ == "__main__":
    result = add.delay(2, 3)
    print(result.id if "--no-wait" in sys.argv else result.get(timeout=30))
