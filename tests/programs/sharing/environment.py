import os
from unittest import mock

from search import app


@app.task(name="search.through_proxy")
def through_proxy():
    with mock.patch.dict(os.environ, ftp_proxy="http://127.0.0.1:1"):
        pass


@app.task(name="search.set_up_once")
def set_up_once():
    os.environ.update(dict.fromkeys(["OMP_NUM_THREADS"], "7"))
