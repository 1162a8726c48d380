from pathlib import Path

from greenworker import App

app = App("tasks")


@app.task
def add(x, y):
    return [Path(__file__).parent.name, x + y]


@app.task
def only_project_name():
    return "project_name"
