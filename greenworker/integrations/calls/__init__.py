"""Observes a task's HTTP and SMTP calls and its logged errors, which its outcome does not show."""
