"""Recognizes the exceptions of signal handlers. They surface in whatever code is running, but belong to the task."""

import signal
import traceback


def is_from_signal_handler(error: BaseException) -> bool:
    """Return whether ``error`` has passed through a function that is installed as the handler of a signal."""
    handlers = {getattr(signal.getsignal(signum), "__code__", None) for signum in signal.valid_signals()}
    return any(frame.f_code in handlers for frame, _ in traceback.walk_tb(error.__traceback__))
