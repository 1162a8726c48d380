"""What cannot stand in setup.cfg: the compiled pieces. Without a C compiler they are left out, and it works without."""

from setuptools import Extension, setup

COMPILED = ("greenworker.broker.amqp._wire", "greenworker.protocol._values")

setup(ext_modules=[Extension(name, sources=[f"{name.replace('.', '/')}.c"], optional=True) for name in COMPILED])
