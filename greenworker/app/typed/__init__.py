"""The task option ``pydantic=True``: converts arguments and results to and from JSON by their annotations.

Rules:

* Messages and results hold plain JSON. What JSON cannot say about an argument travels in a header.
* Whoever writes a value also reads it back, so what the other side would refuse or change is reported at once.
* Dumping is idempotent, because a signature is dumped again by each worker that passes it on.
"""
