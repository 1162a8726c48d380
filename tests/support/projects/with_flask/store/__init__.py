"""A Flask project with Celery and Flask-SQLAlchemy. It has no reference to greenworker."""

import os

from celery import Celery, Task
from flask import Flask
from flask_sqlalchemy import SQLAlchemy

db = SQLAlchemy()


def create_app(own_contexts=True):
    """Create the application. With ``own_contexts``, each task pushes its own application context."""
    app = Flask(__name__)
    app.config.update(
        SQLALCHEMY_DATABASE_URI=os.environ["DATABASE_URL"],
        SQLALCHEMY_ENGINE_OPTIONS={"pool_size": 5, "max_overflow": 0, "pool_timeout": 25},
        CELERY={
            "broker_url": os.environ["BROKER_URL"],
            "result_backend": os.environ["RESULT_URL"],
            "include": ["store.tasks"],
        },
    )
    db.init_app(app)
    app.extensions["celery"] = make_celery(app, own_contexts)
    return app


def make_celery(app, own_contexts):
    """Create the Celery app for a Flask app."""

    class FlaskTask(Task):
        def __call__(self, *args, **kwargs):
            with app.app_context():
                return self.run(*args, **kwargs)

    celery = Celery(app.name, task_cls=FlaskTask if own_contexts else Task)
    celery.config_from_object(app.config["CELERY"])
    celery.set_default()
    return celery
