"""The rules by which ``doctor``, the dashboard and the metrics find what is wrong with a deployment.

``rules`` lists them all. Each is a function from a Deployment (``model``) to findings, and keeps to two things:

* It reads no clock and does no I/O. Workers' replies reach it as records (``vitals``, ``facts``).
* A healthy worker causes no finding, however busy it is. Where the data cannot tell, a rule says so or says nothing.
"""
