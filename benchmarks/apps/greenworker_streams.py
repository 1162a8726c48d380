"""The greenworker app, with the tasks that read streams."""

from benchmarks.apps.greenworker import app
from benchmarks.work_streams import stream_async, stream_asyncio_run, stream_requests

for function in (stream_async, stream_asyncio_run, stream_requests):
    app.task(name=function.__name__)(function)
