import ssl


class Context(ssl.SSLContext):
    pass


from greenworker.green.patching import patch

for finding in patch("gevent"):
    print(finding.module, finding.problem)
