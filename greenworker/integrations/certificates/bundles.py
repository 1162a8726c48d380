"""Splits a bundle of PEM certificates by the hash of their subjects, under which OpenSSL looks for them in a directory.

Rule: whatever is not plainly a list of certificates is refused, and left to OpenSSL.
"""

from __future__ import annotations

import binascii
import re

CERTIFICATE = re.compile(rb"^-----BEGIN CERTIFICATE-----\r?\n([A-Za-z0-9+/=\r\n]+)-----END CERTIFICATE-----", re.M)
OBJECT_ID, UTF8_STRING, SEQUENCE, SET, VERSION = 0x06, 0x0C, 0x30, 0x31, 0xA0  # DER tags
# By tag: UTF8String, PrintableString, T61String, IA5String and BMPString
ENCODINGS = {UTF8_STRING: "utf-8", 0x13: "latin-1", 0x14: "latin-1", 0x16: "latin-1", 0x1E: "utf-16-be"}
SUBJECT = 4  # its place in a certificate, after the version (RFC 5280, 4.1)


def split_bundle(content: bytes) -> dict[str, list[bytes]]:
    """Return the distinct PEM certificates by subject hash, in their order. Raise ValueError for anything unusual."""
    blocks = list(CERTIFICATE.finditer(content))
    if not blocks or len(blocks) != content.count(b"-----BEGIN"):
        raise ValueError("expected only certificates, without CRLs, keys or trust attributes")
    distinct = {binascii.a2b_base64(block[1]): block[0] + b"\n" for block in blocks}
    subjects: dict[str, list[bytes]] = {}
    for der, pem in distinct.items():
        subjects.setdefault(_subject_hash(der), []).append(pem)
    return subjects


def _subject_hash(der: bytes) -> str:
    """Return what ``openssl x509 -subject_hash`` prints."""
    import hashlib  # it takes memory, and most workers never get here

    (_, certificate), *trailing = _elements(der)
    if trailing:  # OpenSSL ignores that in a bundle, but takes it for trust attributes in a directory
        raise ValueError("expected nothing after the end of a certificate")
    (_, signed), _, _ = _elements(certificate)
    fields = [value for tag, value in _elements(signed) if tag != VERSION]
    if len(fields) <= SUBJECT:
        raise ValueError("expected a certificate with a subject")
    canonical = b"".join(
        _encode(SET, b"".join(sorted(_canonical(attribute) for _, attribute in _elements(attributes))))
        for _, attributes in _elements(fields[SUBJECT])
        if attributes
    )
    return hashlib.sha1(canonical, usedforsecurity=False).digest()[3::-1].hex()


def _canonical(attribute: bytes) -> bytes:
    """Return one attribute of a name in UTF-8, with single spaces, and with its ASCII letters in lower case."""
    (_, kind), (tag, value) = _elements(attribute)
    if tag not in ENCODINGS:
        raise ValueError(f"expected text in a subject, got the ASN.1 type {tag}")
    text = b" ".join(value.decode(ENCODINGS[tag]).encode().lower().split())
    return _encode(SEQUENCE, _encode(OBJECT_ID, kind) + _encode(UTF8_STRING, text))


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Return the tag and the value of each element."""
    elements = []
    while der:
        tag, length = der[:2]
        start = 2 if length < 0x80 else 2 + length - 0x80
        value = der[start : start + (length if length < 0x80 else int.from_bytes(der[2:start]))]
        if not der.startswith(_encode(tag, value)):
            raise ValueError("expected a certificate in DER")
        elements.append((tag, value))
        der = der[start + len(value) :]
    return elements


def _encode(tag: int, value: bytes) -> bytes:
    if len(value) < 0x80:
        return bytes([tag, len(value)]) + value
    length = len(value).to_bytes((len(value).bit_length() + 7) // 8)
    return bytes([tag, 0x80 + len(length)]) + length + value
