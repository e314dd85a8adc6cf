"""TLS certificates and keys for Ingress tests."""

import subprocess
from datetime import UTC, datetime

from edgekube.lib import pki

NOW = datetime.now(UTC)


def pair(issued=NOW):
    authority = pki.new_authority("test", issued)
    key_pair = pki.issue(authority, pki.Subject(name="a.example.com", hosts=("a.example.com",)), issued)
    return key_pair.certificate, key_pair.key


def openssl(*args, stdin=b""):
    return subprocess.run(["openssl", *args], input=stdin, capture_output=True, check=True).stdout


def with_pass_phrase(key):
    return openssl("pkey", "-aes256", "-passout", "pass:secret", stdin=key)


GOOD = pair()
