"""Counts the calls that tasks make, for ``inspect services``, the metrics and the doctor.

Rule: nothing here decides when a task starts. Limits are stated in ``[host PATTERN]`` and ``[limit PATTERN]``.

* ``counts`` takes in what the hooks in ``integrations/calls`` have seen of each run.
* ``hosts`` has the figures of one host, and ``callers`` the hosts that one task name usually calls.
"""
