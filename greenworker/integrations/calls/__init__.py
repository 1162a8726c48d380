"""Observes a task's HTTP, SMTP and SSH calls, its locks and its logged errors, which its outcome does not show."""
