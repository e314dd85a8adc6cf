"""Certificates as users store them: what clients would say, in words that help."""

import subprocess
from datetime import UTC, datetime, timedelta

import pytest

from edgekube.ingress.certificates import check_certificate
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


def weak():
    both = openssl(
        "req", "-x509", "-newkey", "rsa:1024", "-nodes", "-keyout", "-", "-subj", "/CN=a", "-out", "-"
    )
    key, mark, certificate = both.partition(b"-----BEGIN CERTIFICATE-----")
    return mark + certificate, key


GOOD = pair()
OTHER = pair()


@pytest.mark.parametrize(
    ("certificate", "key", "usable", "words"),
    [
        (GOOD[0], with_pass_phrase(GOOD[1]), False, "tls.key has a pass phrase"),
        (GOOD[0], OTHER[1], False, "tls.key is not the key of tls.crt"),
        (b"garbage", b"\xff\x00", False, "are not a certificate and its key in PEM"),
        (GOOD[0] + 200 * OTHER[0], GOOD[1], False, "clients take 65536"),
        (GOOD[0], GOOD[1] * 20, False, "use RSA with 4096 bits at most"),
        (*weak(), False, "its key is too short"),
        (*pair(NOW - timedelta(days=400)), True, "certificate has expired"),
    ],
)
def test_what_is_wrong_is_said(certificate, key, usable, words):
    problem = check_certificate(certificate, key)
    assert words in problem.message
    assert problem.usable is usable


def test_a_good_one_with_its_chain():
    assert check_certificate(GOOD[0] + OTHER[0], GOOD[1]) is None
