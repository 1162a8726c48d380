"""The Consumer blueprint: everything that starts and stops with the broker connection, one file per step."""
