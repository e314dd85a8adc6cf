"""TLS certificates and keys for Ingress tests."""

import subprocess
from datetime import UTC, datetime

from edgekube.lib import pki

NOW = datetime.now(UTC)


def pair(issued=NOW):
    authority = pki.new_authority("test", issued)
    made = pki.issue(authority, pki.Subject(name="a.example.com", hosts=("a.example.com",)), issued)
    return made.certificate, made.key


def openssl(*words, stdin=b""):
    return subprocess.run(["openssl", *words], input=stdin, capture_output=True, check=True).stdout


def with_pass_phrase(key):
    return openssl("pkey", "-aes256", "-passout", "pass:secret", stdin=key)


GOOD = pair()
