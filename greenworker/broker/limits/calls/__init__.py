"""The limits of ``[host PATTERN]``, which count the calls that tasks make.

The hooks of ``integrations/calls/limits`` ask the ``gate`` of their process. That asks the worker's ``arbiter``, in a
child process over a ``link``. For a limit that several processes share, the arbiter needs ``permits`` from the store,
which it asks for all hosts together, in ``store_requests``.
"""
