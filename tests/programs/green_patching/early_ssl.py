import ssl


class Context(ssl.SSLContext):
    pass


from greenworker.green.patching import patch

for finding in patch("gevent").findings:
    print(finding.module, finding.problem)
