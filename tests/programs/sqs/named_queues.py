"""A Celery project whose queues have other names on SQS. As a program, it calls the function ``sys.argv[1]``."""

import os
import sys

import boto3
from celery import Celery
from kombu import Queue

from tests.support.journal import note

ENDPOINT = "http://127.0.0.1:5000"
PREFIX = os.environ["PREFIX"]
PREDEFINED = os.environ["PREDEFINED"].split()


def url_of(name):
    return f"{ENDPOINT}/123456789012/{PREFIX}{name}"


app = Celery("project", broker="sqs://dummy:dummy@127.0.0.1:5000")
app.conf.task_queues = [Queue("celery"), Queue("send.mail", routing_key="send.mail")]
app.conf.beat_schedule = {"often": {"task": "work", "schedule": 1.0, "args": ["beat"]}}
app.conf.broker_transport_options = {
    "is_secure": False,
    "region": "us-east-1",
    "wait_time_seconds": 1,
    "queue_name_prefix": PREFIX,
    "predefined_queues": {PREFIX + name: {"url": url_of(name)} for name in PREDEFINED},
}
if BUCKET := os.environ.get("BUCKET"):
    app.conf.update(result_backend="s3://", s3_bucket=BUCKET, s3_endpoint_url=ENDPOINT, s3_region="us-east-1")


@app.task(name="work", bind=True)
def work(self, label):
    if not self.request.retries:
        raise self.retry(countdown=0)
    note(label=label)


def client():
    return boto3.client("sqs", region_name="us-east-1", endpoint_url=ENDPOINT)


def create(*names):
    for name in names:
        client().create_queue(QueueName=PREFIX + name)


def delete(name):
    client().delete_queue(QueueUrl=url_of(name))


def names():
    for url in client().list_queues(QueueNamePrefix=PREFIX).get("QueueUrls", []):
        print(url.rpartition("/")[2].removeprefix(PREFIX))


def send(*queues):
    for queue in queues:
        work.apply_async([queue], queue=queue)


def create_bucket():
    boto3.client("s3", region_name="us-east-1", endpoint_url=ENDPOINT).create_bucket(Bucket=BUCKET)


def send_malformed():
    client().send_message(QueueUrl=url_of("celery"), MessageBody="no task")


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
