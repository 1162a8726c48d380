"""The Celery app, with the tasks that read streams."""

from benchmarks.apps.celery import app
from benchmarks.work_streams import stream_asyncio_run, stream_requests

for function in (stream_asyncio_run, stream_requests):
    app.task(name=function.__name__)(function)
