"""A Celery project with default settings, whose task calls a language model."""

import os

import openai
from celery import Celery

app = Celery("assistant", broker=os.environ["BENCH_BROKER"])
limits = type(openai.DEFAULT_CONNECTION_LIMITS)(max_connections=None, max_keepalive_connections=100)
client = openai.OpenAI(
    base_url=f"http://{os.environ['BENCH_SERVER']}/v1",
    api_key="unused",
    http_client=openai.DefaultHttpxClient(limits=limits),
)


@app.task(name="ask")
def ask(prompt):
    answer = client.chat.completions.create(model="slow", messages=[{"role": "user", "content": prompt}])
    return answer.choices[0].message.content
