"""The worker as a process: signal handling, restarts, its node name, and its reports to the supervisor."""
