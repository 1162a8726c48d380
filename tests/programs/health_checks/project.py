import json
import os
import subprocess

from celery import Celery
from kombu.serialization import register

register("own", json.dumps, json.loads, content_type="application/x-own", content_encoding="utf-8")
app = Celery("project", broker="$url")
app.conf.accept_content = os.environ["SERIALIZERS"].split()
app.conf.task_serializer = app.conf.result_serializer = app.conf.accept_content[0]


@app.task
def leave_orphan():
    subprocess.run("sleep 0.1 &", shell=True, check=True, stdout=subprocess.PIPE, timeout=30)
    print("the orphan has exited", flush=True)  # it held the pipe open
