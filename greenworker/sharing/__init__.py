"""Finds the lines at which a task keeps the data of one run in a place that all runs of a process share.

``tracers`` stops at the project's lines that assign, which ``sites`` finds in the source. There, ``objects`` looks up
what is about to change, and ``rules`` decides whether that is one of the ``hazards``. No two runs have to overlap.
"""
