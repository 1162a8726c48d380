"""The tasks of ``workflow_tasks`` as a Celery project. Its URLs come from the environment."""

import os

import celery

from tests.support.celery_compat.configurations import observe
from tests.support.celery_compat.workflow_tasks import define

app = celery.Celery("flow", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
define(app, celery)
observe(app)
