"""The administration client: remote control, events, dead letters and purging."""
