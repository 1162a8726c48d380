"""The rules by which ``doctor``, the dashboard and the metrics find what is wrong with a running deployment.

Rules:

* A rule is a function from JSON-compatible data to findings. It reads no clock and does no I/O.
* A healthy worker causes no finding, however busy it is. Where the data cannot tell, a rule says so or says nothing.
"""
