"""Certificates for the questions of trust that a client can face, created with the openssl command."""

from __future__ import annotations

import re
import shutil
import ssl
import subprocess
from pathlib import Path

import certifi

CONFIG = """
[req]
distinguished_name = empty
string_mask = default
[empty]
[root]
basicConstraints = critical, CA:true
keyUsage = critical, keyCertSign, cRLSign
subjectKeyIdentifier = hash
[issued]
basicConstraints = critical, CA:true
keyUsage = critical, keyCertSign, cRLSign
subjectKeyIdentifier = hash
authorityKeyIdentifier = keyid
[server]
subjectAltName = DNS:localhost
authorityKeyIdentifier = keyid
[ca]
default_ca = lists
[lists]
database = index.txt
default_md = sha256
default_crl_days = 2
"""
# Capitals, runs of spaces, a name with two values, and strings in Latin-1 and UTF-16 all affect a subject's hash.
ODD_SUBJECT = "/O=  MÜLLER   & Söhne /OU=Zebra+L=Ant/CN=Корень CA"


def make_certificates(folder: Path) -> None:
    """Write NAME.pem and NAME.key for each authority, and for-NAME.pem for a server that it has signed."""
    folder.mkdir()
    (folder / "config").write_text(CONFIG)
    (folder / "index.txt").touch()

    def run(*arguments: str) -> str:
        return openssl(*arguments, folder=folder)

    def request(name: str, subject: str) -> None:
        key = f"-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout {name}.key"
        run(*f"req -config config -utf8 -multivalue-rdn {key} -out {name}.csr -subj".split(), subject)

    def sign(name: str, out: str, issuer: str, kind: str, validity: str = "-days 2") -> None:
        by = f"-signkey {name}.key" if kind == "root" else f"-CA {issuer}.pem -CAkey {issuer}.key -CAcreateserial"
        run(*f"x509 -req -in {name}.csr {by} {validity} -extfile config -extensions {kind} -out {out}.pem".split())

    request("server", "/CN=localhost")
    roots = {"private": "/CN=Private", "twin": "/CN=private", "other": "/CN=Other", "odd": ODD_SUBJECT}
    for name, subject in {**roots, "middle": "/CN=Middle"}.items():
        request(name, subject)
        sign(name, name, "private", "root" if name in roots else "issued")
        sign("server", f"for-{name}", name, "server")
    version = tuple(map(int, re.findall(r"\d+", run("version"))[:2]))
    expired = "-not_before 20200101000000Z -not_after 20200102000000Z" if version >= (3, 4) else "-days -1"
    sign("server", "for-expired", "private", "server", expired)
    sign("private", "old", "", "root", expired)
    sign("private", "crossed", "other", "issued")
    run("x509", "-in", "private.pem", "-addreject", "serverAuth", "-trustout", "-out", "rejected.pem")
    sign("server", "for-revoked", "private", "server")
    authority = "ca -config config -cert private.pem -keyfile private.key"
    run(*f"{authority} -revoke for-revoked.pem".split())
    run(*f"{authority} -gencrl -out crl.pem".split())
    for name in "private", "twin", "other":
        (folder / name).mkdir()
        shutil.copy(folder / f"{name}.pem", folder / name)
        run("rehash", name)
    [link] = (folder / "other").glob("*.0")
    (folder / "der").mkdir()
    (folder / "der" / link.name).write_bytes(ssl.PEM_cert_to_DER_cert(link.read_text()))
    (folder / "public.pem").write_text("".join(certificates_in(Path(certifi.where()))[:16]))


def certificates_in(bundle: Path) -> list[str]:
    return re.findall(r"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----\n", bundle.read_text(), re.S)


def openssl(*arguments: str, folder: Path) -> str:
    done = subprocess.run(["openssl", *arguments], cwd=folder, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout
