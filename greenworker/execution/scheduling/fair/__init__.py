"""Lets keys, such as customers, take turns: ``order`` picks the next task, and ``parking`` moves backlogs aside."""
