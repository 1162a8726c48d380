"""As ``sitecustomize``, makes greenworker look for a private name under a spelling that its package does not have.

To greenworker, that is the same as a release that has renamed it. Deleting the name would break the package's own
code instead, and is impossible in C.
"""

import os
import re
from importlib.machinery import SourceFileLoader

from greenworker.base.catalog import guard

NAME = re.compile(rf"\b{os.environ['HIDDEN_NAME']}\b")
ROW = guard.ROWS[os.environ["HIDDEN_IN"]]
get_cached_code = SourceFileLoader.get_code


def misspell(text):
    return NAME.sub(r"\g<0>_gone", text)


def get_code(loader, module):
    if any(f"/greenworker/{path}" in loader.path for path in ROW.code.split()):
        source = loader.get_source(module)
        if NAME.search(source):
            return compile(misspell(source), loader.path, "exec")
    return get_cached_code(loader, module)


SourceFileLoader.get_code = get_code
for names in ROW.private_names, ROW.optional_names:
    for owner in names:
        names[owner] = misspell(names[owner])
