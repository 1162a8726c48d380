"""A project with Flask-SocketIO, whose mode is in the environment."""

import os

from flask import Flask
from flask_socketio import SocketIO

from greenworker import App

socketio = SocketIO(Flask("chat"), async_mode=os.environ.get("MODE"))
app = App("chat")
