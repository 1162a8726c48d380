"""A Celery project that imports pycurl, as kombu's SQS transport does, and has one task that uses it."""

import celery
from pycurl import URL, Curl

app = celery.Celery("project")
shared = Curl()


@app.task(name="tests.idle")
def idle():
    pass


@app.task(name="tests.fetch")
def fetch(url):
    bodies = []
    for curl in shared, Curl():
        curl.setopt(URL, url)
        bodies.append(curl.perform_rs())
    return bodies
