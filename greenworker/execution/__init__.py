"""The way of one task through the worker, from its message to its settlement. The layers are, from the top:

* ``scheduling`` decides when it starts.
* ``isolation`` decides where it runs, ``middleware`` acts around its run, and ``watchdog`` stops one that blocks.
* The modules beside this one run and settle it. Begin with ``executor``.
* ``calls`` counts the calls that runs make to other hosts.
"""
