"""The ``-A`` target of many older projects, which pushes one application context for all tasks."""

from store import create_app

flask_app = create_app(own_contexts=False)
flask_app.app_context().push()
celery = flask_app.extensions["celery"]
