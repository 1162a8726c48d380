"""The conditions that a task must meet to start. ``base`` has their interface; ``worker/execution`` their order."""
