"""Side queues: where messages wait on the broker for a limit, for their turn, or during a pause."""
