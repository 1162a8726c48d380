"""Finds the lines at which a task keeps the data of one run in a place that all runs of a process share.

This task is correct under prefork, where a process runs one task at a time. In green threads, another run can replace
the key during the first request, and the wrong customer is charged::

    def charge(customer):
        client.api_key = customer.key
        invoice = client.get("/invoice")
        client.post("/charge", invoice)

There are two ways to find such code, and neither needs two runs to overlap. An *examination* applies both to the
first runs of a task name.

* The *watch* stops just before the lines that assign. ``sites`` finds those lines in the source, ``tracers`` stops
  there, ``objects`` looks up what is about to change, and ``rules`` decides whether that is harmful.
* The *comparison* also sees what libraries change. It takes a ``snapshot`` of the objects around the task's modules,
  and looks for ``changes`` at the run's waits and at its end. ``judgement`` leaves out the harmless ones.

Terms:

* A *run* is one execution of a task. A *wait* is a point at which it blocks, so that another green run could go on.
* The *project* is the user's own code, as opposed to libraries.
* A *place* is a global, an attribute or an item, such as ``client.api_key``. Its *holder* is the object that has it.
* A *site* is a statement of the project that may change a place, as the watch knows it.
* A *writer* is a statement that may explain a change which the comparison has found.
* A *route* is the chain of attributes and items that leads to an object from a *root*, which is a module or the task.
  The *owner* of a place is the last object before it that has attributes: ``client`` for ``client.headers["Host"]``.
* A *plain* value is a str, bytes, int, float or bool. Comparing or hashing it cannot run the project's code.
* ``MISSING`` stands for a value that does not exist, or that cannot be read without running the project's code.
* *Lazy set-up* fills a place once, on first use. *Bookkeeping* is counters, timestamps and caches. Both are harmless.
* A *refresh* replaces a value that is meant for all runs, such as an expired token. It is harmless too.
* A *hazard*, or *finding*, reports a harmful change.
* A *suspicion* is a change that becomes a finding if another run repeats it. A run that leaves none is *conclusive*.
* A task's *history* lasts from run to run. It has the code that the runs have entered, and what they have changed.
* The user *accepts* a line with the comment ``# greenworker: shared``, and *clears* a place by listing it in
  ``[worker] shared_places`` of greenworker's worker. Neither is reported then.

Classes are recognized by names of the form "package.Class", so that no library has to be imported. Many tables have
``id(value)`` as their key, because hashing an object or its class could run the project's code.
"""
