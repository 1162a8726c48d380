"""Runs tasks in child processes. The child's own side is in ``worker/child``.

Native threads and time slicing were measured and rejected. In a thread, a CPU-bound task holds the GIL: light tasks
waited 70 ms at the median. Slicing by signals broke code that relies on not being preempted, and cannot slice C code.
"""
