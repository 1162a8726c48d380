"""One module per command, each with ``SUMMARY``, ``configure(parser)`` and ``run(namespace)``.

``configure`` adds the command's arguments and help to its parser. ``run`` returns the exit code; ``cli/main`` turns any
GreenworkerError that it raises into a message and an exit code.
"""
