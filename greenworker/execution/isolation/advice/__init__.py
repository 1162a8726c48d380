"""Finds out whether a task name could run in green threads, for the log and the doctor.

Rule: nothing here changes where a task runs. A few runs cannot prove a task safe, so that is its owner's decision.

* ``examinations`` chooses the runs that children examine for shared state, and measures how much the runs wait.
* ``obstacles`` lists the other reasons against green threads that such a run can show.
* ``task_code`` and ``refreshes`` say what the code shows before any run, and ``self_check`` whether they can read it.
* ``state_watch`` watches green runs, and ``symptoms`` says how a run has gone wrong.
"""
