"""A Celery project that starts one browser in each process, and uses it for all tasks."""

import os

from celery import Celery, signals
from celery.exceptions import SoftTimeLimitExceeded
from playwright.sync_api import sync_playwright

from tests.support.journal import note

app = Celery("scraper", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
playwright = browser = None


@signals.worker_process_init.connect
def open_browser(**kwargs):
    global playwright, browser
    playwright = sync_playwright().start()
    browser = playwright.chromium.launch(executable_path=os.environ["BROWSER_PROGRAM"])
    note(event="opened", pid=os.getpid())


@signals.worker_process_shutdown.connect
def close_browser(**kwargs):
    browser.close()
    playwright.stop()
    note(event="closed", pid=os.getpid())


@app.task(name="tests.render")
def render(text):
    with browser.new_page() as page:
        page.route("**/page", lambda route: route.fulfill(content_type="text/html", body=f"<h1>{text}</h1>"))
        page.goto("http://127.0.0.1/page")
        return page.inner_text("h1"), os.getpid()


@app.task(name="tests.hang")
def hang():
    page = browser.new_page()
    page.on("console", lambda message: note(event="hanging", pid=os.getpid()))
    try:
        page.evaluate("console.log('now'); while (true) {}")
    except SoftTimeLimitExceeded:
        page.close()
        return "caught"
