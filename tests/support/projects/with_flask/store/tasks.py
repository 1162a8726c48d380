"""Typical tasks of a Flask project."""

import time

from celery import shared_task
from flask import current_app

from store import db


class Item(db.Model):
    """Something to sell."""

    id = db.Column(db.Integer, primary_key=True)
    number = db.Column(db.Integer)


@shared_task
def create_tables():
    """Create the tables and return the name of the Flask application."""
    db.create_all()
    return current_app.name


@shared_task
def add_item(number):
    """Add an item, committing only odd numbers, and return the matching items that the session sees."""
    db.session.add(Item(number=number))
    db.session.flush()
    time.sleep(0.01)
    if number % 2:
        db.session.commit()
    return [item.number for item in db.session.query(Item).filter_by(number=number)]
