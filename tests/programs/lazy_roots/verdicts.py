"""Handshakes with the certificates of ``tests.support.servers.trust`` in $CERTIFICATES.

As a program, prints the verdicts.
"""

import _ssl
import base64
import contextlib
import functools
import json
import os
import ssl
import tempfile
from pathlib import Path
from unittest import mock

FOLDER = Path(os.environ["CERTIFICATES"])
parsed = []  # for each handshake of the current case, whether its context had parsed a whole bundle


def text(*names):
    return "".join((FOLDER / f"{name}.pem").read_text() for name in names)


def write(content):
    with tempfile.NamedTemporaryFile("w", dir=FOLDER, delete=False) as file:
        file.write(content)
    return file.name


def bundle(*names):
    return write(text("public", *names))


def client(*loads):
    """Each of ``loads`` is a file, or the arguments of ``load_verify_locations``."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for load in loads:
        context.load_verify_locations(**(load if isinstance(load, dict) else {"cafile": load}))
    return context


def default(file, directory):
    with mock.patch.dict(os.environ, SSL_CERT_FILE=str(file), SSL_CERT_DIR=str(FOLDER / directory)):
        return ssl.create_default_context()


@functools.cache
def server(*chain):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(write(text(*chain)), FOLDER / "server.key")
    return context


def is_parsed(context):
    return _ssl._SSLContext.cert_store_stats(context)["x509"] > 10


def verdict(context, issuer, *chain, host="localhost"):
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    ours = context.wrap_bio(back, there, server_hostname=host)
    theirs = server(f"for-{issuer}", *chain).wrap_bio(there, back, server_side=True)
    parsed.append(is_parsed(context))
    for end in ours, theirs:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    try:
        ours.do_handshake()
    except ssl.SSLCertVerificationError as exc:
        return f"refused {exc.verify_code}"
    return "trusted"


def each(context, *issuers):
    return [verdict(context, issuer) for issuer in issuers]


def error(*loads):
    try:
        client(*loads)
    except (OSError, TypeError, ValueError) as exc:
        return f"{type(exc).__name__}: {exc}"
    return "loaded"


def replaced():
    path = Path(bundle("private"))
    status = path.stat()
    before = client(path)
    path.write_text(text("public", "other"))
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    after = client(path)
    path.unlink()
    return each(before, "other", "private") + each(after, "private", "other")


def separate():
    first, second = client(bundle("private"), FOLDER / "other.pem"), client(bundle("private"))
    return each(first, "other", "private") + each(second, "other") + each(client(), "private")


def revoked(*loads):
    context = client(*loads)
    context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    return each(context, "private", "revoked")


def partial_chain():
    context = client(bundle("middle"))
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return each(context, "middle", "private")


def mislabelled():
    """Trust attributes under the label of a plain certificate, where a bundle's reader ignores them."""
    der = base64.b64decode("".join(text("rejected").splitlines()[1:-1]))
    return each(client(write(text("public") + ssl.DER_cert_to_PEM_cert(der))), "private")


def inspected():
    first, second = client(bundle("private")), client(bundle("private"))
    return [first.cert_store_stats(), [each["subject"] for each in second.get_ca_certs()], *each(first, "private")]


def corrupt():
    lines = text("other").splitlines(keepends=True)
    broken = "".join([*lines[:-2], lines[-1]]), "".join(lines[:-1]), text("other").replace("-\nMII", "-\nMIJ")
    bad_date = ssl.DER_cert_to_PEM_cert(ssl.PEM_cert_to_DER_cert(text("other")).replace(b"\x17\x0d", b"\x04\x0d"))
    return [error(write(text("public") + each)) for each in (*broken, bad_date)]


def capath(name, cafile=None):
    return {"cafile": cafile, "capath": FOLDER / name}


# In these, no bundle needs to be parsed.
LAZY = {
    "private CA": lambda: each(client(bundle("private")), "private"),
    "unknown root": lambda: [*each(client(bundle("private")), "other"), verdict(client(bundle()), "other", "other")],
    "same subject, other key": lambda: each(client(bundle("private")), "twin"),
    "expired": lambda: each(client(bundle("private")), "expired") + each(client(bundle("old")), "private"),
    "wrong host": lambda: [verdict(client(bundle("private")), "private", host="shop.example")],
    "intermediate": lambda: [verdict(client(bundle("private")), "middle", *sent) for sent in (["middle"], [])],
    "intermediate in the bundle": lambda: each(client(bundle("middle", "private")), "middle"),
    "partial chain": partial_chain,
    "cross-signed": lambda: [
        verdict(client(bundle(*root)), "private", "crossed") for root in (["other"], ["private"], ["old"], [])
    ],
    "two roots with one subject": lambda: each(client(bundle("twin", "old", "private")), "private", "twin"),
    "odd subject": lambda: each(client(bundle("odd")), "odd"),
    "cafile and capath": lambda: each(client(capath("other", bundle("private"))), "private", "other"),
    "cafile hides capath": lambda: each(client(capath("twin", bundle("private"))), "twin", "private"),
    "cadata": lambda: each(client({"cadata": text("public", "private")}), "private", "other"),
    "loaded twice": lambda: each(client(bundle("private"), capath("twin"), bundle("private")), "twin", "private"),
    "default paths": lambda: each(default(bundle("private"), "other"), "private", "other", "odd"),
    "default file hides directory": lambda: each(default(bundle("private"), "twin"), "twin", "private"),
    "no default directory": lambda: each(default(bundle("private"), "nothing"), "private", "other"),
    "replaced": replaced,
    "separate contexts": separate,
}
ORDINARY = {
    "capath first": lambda: each(client(capath("twin"), bundle("private")), "twin", "private"),
    "namesake later": lambda: each(client(bundle("private"), FOLDER / "twin.pem"), "private", "twin"),
    "namesake as cadata": lambda: each(client(bundle("private"), {"cadata": text("twin")}), "private", "twin"),
    "namesake first": lambda: each(client(FOLDER / "twin.pem", bundle("private")), "private", "twin"),
    "two bundles": lambda: each(client(bundle("old"), bundle("private")), "private"),
    "CRL": lambda: revoked(bundle("private", "crl")) + revoked(bundle("private"), FOLDER / "crl.pem"),
    "trust attributes": lambda: each(client(bundle("rejected")), "private"),
    "mislabelled trust attributes": mislabelled,
    "default directory in DER": lambda: each(default(bundle("private"), "der"), "other"),
    "default directory is a file": lambda: each(default(bundle("private"), "other.pem"), "other"),
    "no default file": lambda: each(default(FOLDER / "nothing", "other"), "private", "other"),
    "inspected": inspected,
    "corrupt": corrupt,
    "bad arguments": lambda: [
        error(each)
        for each in (FOLDER / "nothing", FOLDER, write(""), "", 7, "a\0", {}, {"cadata": ""}, {"cadata": "é"})
    ],
}


def verdicts(runs=2):
    """Return the results of each run, and the cases whose last run has parsed no bundle."""
    results, lazy = [{} for _ in range(runs)], []
    for name, case in {**LAZY, **ORDINARY}.items():
        for run in results:
            parsed.clear()
            run[name] = case()
        if name in LAZY and not any(parsed):
            lazy.append(name)
    return json.loads(json.dumps({"results": results, "lazy": lazy, "could be lazy": list(LAZY)}))


if __name__ == "__main__":
    print(json.dumps(verdicts(1)))
