"""Where the library tasks find their servers. The ports are fixed, since the network namespace is ours."""

import types

Port = types.SimpleNamespace(HTTP=8001, HTTPS=8002, S3=8003, SSH=8004, SMTP=8005, LDAP=8006, GRPC=8007, DNS=8008)
HOST = "127.0.0.1"
HTTP, HTTPS, S3 = f"http://{HOST}:{Port.HTTP}", f"https://{HOST}:{Port.HTTPS}", f"http://{HOST}:{Port.S3}"
PASSWORD = "dummy"
