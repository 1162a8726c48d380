"""A project for workers that load the tool. A task with a gate waits for that file, so that its runs can overlap."""

import logging
import os
import time
from pathlib import Path

from celery import Celery

app = Celery()
logger = logging.getLogger("search")
customer = theme = token = None


class Index:
    name = "live"


def hold(gate=None):
    if gate:
        Path(f"{gate}-reached").touch()
        while not Path(gate).exists():
            time.sleep(0.01)
    time.sleep(0.002)


def index_objects(index, name):
    usual = index.name
    if name:
        index.name = name
    hold()
    if name:
        index.name = usual


@app.task
def build():
    index_objects(Index, None)
    return os.getpid()


@app.task(isolation="green")
def build_in_green():
    index_objects(Index, None)
    return os.getpid()


@app.task
def build_eagerly():
    return build.apply().get()


@app.task
def bill(name, gate=None):
    global customer
    customer = name
    hold(gate)


@app.task
def refresh(value):
    global token
    token = value


@app.task
def debug():
    logger.setLevel(logging.DEBUG)
    hold()
    logger.setLevel(logging.INFO)


@app.task
def render(is_preview):
    global theme
    if is_preview:
        theme = "draft"
        hold()
        theme = None


@app.task
def fetch(fails=False):
    hold()
    if fails:
        raise ConnectionError


@app.task
def always_fails():
    raise ConnectionError
