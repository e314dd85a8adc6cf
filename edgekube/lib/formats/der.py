"""Finds the elements of DER data (ITU-T X.690), such as certificates, without decoding their values.

The package `cryptography` can do more, but importing it uses 19 MB of memory.
"""

from typing import NamedTuple

from edgekube.lib.formats.decoding import MalformedData

INTEGER = 0x02
BIT_STRING = 0x03
SEQUENCE = 0x30
_VERSION = 0xA0
_LONG_LENGTH = 0x80


class Element(NamedTuple):
    """One element. `encoded` consists of its tag, its length and its `contents`."""

    encoded: bytes
    contents: bytes


def split(data: bytes, *tags: int) -> tuple[list[Element], bytes]:
    """Return the elements at the start of `data`, which must have the given tags, and the remaining data.

    Raises:
        MalformedData: An element is truncated, has another tag, or has no definite length.
    """
    elements = []
    for tag in tags:
        # OpenSSL accepts the indefinite length of BER, and could then find other elements than this code.
        if len(data) < 2 or data[0] != tag or data[1] == _LONG_LENGTH:
            raise MalformedData(f"expected a DER element with the tag {tag:#04x} and a definite length")
        start = 2 + max(data[1] - _LONG_LENGTH, 0)
        end = start + (int.from_bytes(data[2:start]) if start > 2 else data[1])
        if end > len(data):
            raise MalformedData("a DER element is truncated")
        elements.append(Element(data[:end], data[start:end]))
        data = data[end:]
    return elements, data


def signed_contents(data: bytes) -> bytes:
    """Return the signed fields of a certificate or a certificate request, without checking the signature.

    Both are a sequence of those fields, an algorithm and a signature (RFC 5280, 4.1, and RFC 2986, 4.2).

    Raises:
        MalformedData: The data has another structure, or something follows it.
    """
    (whole,), after_whole = split(data, SEQUENCE)
    (signed, _, _), after_signature = split(whole.contents, SEQUENCE, SEQUENCE, BIT_STRING)
    if after_whole or after_signature:
        raise MalformedData("unexpected data follows the signature")
    return signed.contents


def public_key(certificate: bytes) -> bytes:
    """Return the SubjectPublicKeyInfo of an X.509 v3 certificate. Raise MalformedData if there is none."""
    # The key follows the version, serial number, algorithm, issuer, validity and subject.
    fields, _ = split(signed_contents(certificate), _VERSION, INTEGER, *[SEQUENCE] * 5)
    return fields[-1].encoded
