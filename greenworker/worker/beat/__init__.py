"""Beat sends periodic tasks when they are due. It can run on many nodes, but only one sends at a time."""
