"""What the brokers in SQL databases share: all of a driver but its SQL. ``store`` has the interface between the two."""
