"""The optional C extension, which setup.cfg cannot declare. Without a C compiler, a Python fallback is used."""

import sys

from setuptools import Extension, setup

WIRE = Extension("greenworker.broker.amqp._wire", ["greenworker/broker/amqp/_wire.c"], optional=True)

# No worker runs on other systems, and on macOS, calling the compiler may open a dialog that offers to install it.
setup(ext_modules=[WIRE] if sys.platform == "linux" else [])
