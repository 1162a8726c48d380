"""Resolves a lazy import when all modules have long been loaded."""

__lazy_modules__ = ["remote_settings"]

import importlib
import time

from remote_settings import RATE

importlib.import_module("remote_settings")


def discount():
    time.sleep(0.1)
    return RATE
