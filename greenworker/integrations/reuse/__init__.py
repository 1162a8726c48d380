"""``[worker] reuse_connections``: HTTP clients that live for one call take over each other's idle connections."""
