"""Calls a gRPC server in each task, and with AT_IMPORT also at import. Its result comes from numpy."""

import functools
import os

import grpc
import numpy.random


@functools.cache
def channel():
    return grpc.insecure_channel(os.environ["SERVER"], [("grpc.enable_http_proxy", 0)])


def use():
    return channel().unary_unary("/test/meet")(numpy.random.bytes(8), timeout=20).hex()


if os.environ["AT_IMPORT"]:
    use()
