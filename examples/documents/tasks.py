import os

import requests

from greenworker import App, chord

app = App("documents")
QUOTAS = {"rate_limit": "500/m, 60000/m of argument tokens", "rate_scope": "cluster"}


@app.task(**QUOTAS, autoretry_for=[requests.RequestException], retry_backoff=[5, 30, 300], time_limit=300)
def summarize(text, tokens):
    body = {"model": os.environ["MODEL"], "input": f"Summarize this:\n{text}", "max_output_tokens": 200}
    login = {"Authorization": f"Bearer {os.environ['MODEL_KEY']}"}
    response = requests.post(os.environ["MODEL_URL"], json=body, headers=login, timeout=120)
    response.raise_for_status()
    return response.json()["output"][-1]["content"][0]["text"]


@app.task(bind=True)
def combine(self, summaries):
    return self.replace(summary_of("\n".join(summaries)))


def summary_of(text):
    return summarize.s(text, tokens=len(text) // 4 + 210)  # the text, the instruction and the longest answer


def start(sections):
    return chord(map(summary_of, sections), combine.s()).delay().id


def progress(job_id):
    return app.AsyncResult(job_id).progress()


def cancel(job_id):
    app.AsyncResult(job_id).revoke(terminate=True)
