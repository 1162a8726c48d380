"""Makes the database drivers and connection pools of a project wait without blocking or failing other tasks."""
