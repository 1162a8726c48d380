"""One module per command, each with ``SUMMARY``, ``configure(parser)`` and ``run(namespace)``.

Its help is ``DESCRIPTION`` and ``EPILOG``, and ``configure`` adds its arguments to its parser. ``run`` returns the exit
code; ``cli/main`` turns any GreenworkerError that it raises into a message and an exit code.
"""
