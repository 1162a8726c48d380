"""The ``-A`` target, as in Flask's documentation."""

from store import create_app

flask_app = create_app()
celery_app = flask_app.extensions["celery"]
