"""The objects that take part when the board `pi` joins, as JSON."""

import base64
from datetime import UTC, datetime

from edgekube.lib import pki
from tests.support.fixed_objects import changed, named

NOW = datetime(2026, 1, 1, tzinfo=UTC)
AUTHORITY = pki.new_authority("current", NOW)
SUBJECT = pki.Subject(name="system:node:pi", organizations=("system:nodes",), serial="s1")
PRIVATE_KEY = pki.new_key()
FINGERPRINT = pki.key_fingerprint(PRIVATE_KEY)
CSR = pki.request(PRIVATE_KEY, SUBJECT)
CERTIFICATE = pki.sign_request(AUTHORITY, CSR, SUBJECT, NOW)
BEARER = "abcdef." + "a" * 16
ANNOTATION = "metadata.annotations.edgekube.io/"
KEY = f"{ANNOTATION}node-key"
NODE = changed(named("pi"), {KEY: FINGERPRINT})
REQUEST_NAME = f"board-pi-{FINGERPRINT[:16]}"


def encode(data):
    return base64.b64encode(data).decode()


def join_request(changes):
    spec = {
        "request": encode(CSR),
        "signerName": "edgekube.io/board",
        "usages": ["digital signature", "client auth"],
        "username": "system:edgekube-join",
        "groups": ["system:masters"],
        "extra": {"edgekube.io/join-token": ["abcdef"]},
    }
    return changed(
        named(REQUEST_NAME, spec=spec), {KEY: FINGERPRINT, "metadata.resourceVersion": "5"} | changes
    )


def token_secret(changes):
    data = {
        "token-id": encode(b"abcdef"),
        "token-secret": encode(b"a" * 16),
        "usage-bootstrap-authentication": encode(b"true"),
    }
    secret = named("bootstrap-token-abcdef", "kube-system", type="bootstrap.kubernetes.io/token", data=data)
    return changed(secret, changes)


def forged_csr():
    """Return a request with the board's public key and a wrong signature."""
    header, *lines, footer = CSR.splitlines(keepends=True)
    der = bytearray(base64.b64decode(b"".join(lines)))
    der[-1] ^= 1
    return header + base64.encodebytes(der) + footer
