"""One module for each command, with ``SUMMARY``, ``configure(parser)`` and ``run(namespace)``."""
