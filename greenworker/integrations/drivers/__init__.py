"""What the integrations of database drivers share."""
