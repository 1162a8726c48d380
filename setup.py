"""The optional C extension, which setup.cfg cannot declare. Without a C compiler, a Python fallback is used."""

from setuptools import Extension, setup

setup(ext_modules=[Extension("greenworker.broker.amqp._wire", ["greenworker/broker/amqp/_wire.c"], optional=True)])
