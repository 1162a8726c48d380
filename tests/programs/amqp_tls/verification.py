import sys

from greenworker.broker.connection import LoginRefusedError
from tests.programs.amqp_common import URL, got, refusal
from tests.support.broker.amqp_scenes import open_source
from tests.support.patched import POOL

ca, other_ca = sys.argv[2:]
for error in (refusal(URL), refusal(URL, tls_ca=other_ca)):
    assert isinstance(error, LoginRefusedError) and "certificate is not trusted" in str(error), error
    assert "set [broker] tls_ca" in str(error), error
open_source(POOL, URL, got.append, tls_ca=ca).close()
open_source(POOL, URL, got.append, tls_verify=False).close()
