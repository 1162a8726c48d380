"""A project replaces ``ssl.SSLContext`` with a subclass. The argument is green or child."""

import os
import ssl
import sys

from greenworker.green import unpatching


class Context(ssl.SSLContext):
    """Without these copies, the standard setters would find this class under their own name, and recurse."""

    verify_mode = ssl.SSLContext.__base__.verify_mode
    options = ssl.SSLContext.__base__.options


ssl.SSLContext = Context
from_import = ssl.create_default_context()
if sys.argv[1] == "child":
    unpatching.undo()
for context in from_import, ssl.create_default_context(), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT):
    assert isinstance(context, Context)
    context.verify_mode = ssl.CERT_OPTIONAL
    context.options |= ssl.OP_NO_TICKET
    assert context.verify_mode == ssl.CERT_OPTIONAL
    assert context.options & ssl.OP_NO_TICKET
os._exit(0)  # as a child does
