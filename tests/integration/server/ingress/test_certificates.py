"""Tests the check of TLS certificates and keys that the real openssl has written."""

from datetime import timedelta

import pytest

from edgekube.server.ingress.certificates import STILL_SERVED, check_certificate
from tests.support.ingress.certificates import GOOD, NOW, openssl, pair, with_pass_phrase


def weak_rsa_pair():
    both = openssl(
        "req", "-x509", "-newkey", "rsa:1024", "-nodes", "-keyout", "-", "-subj", "/CN=a", "-out", "-"
    )
    key, mark, certificate = both.partition(b"-----BEGIN CERTIFICATE-----")
    return mark + certificate, key


OTHER = pair()


@pytest.mark.parametrize(
    ("certificate", "key", "usable", "expected_text"),
    [
        (GOOD[0], with_pass_phrase(GOOD[1]), False, "tls.key has a pass phrase"),
        (GOOD[0], OTHER[1], False, "tls.key is not the key of tls.crt"),
        (b"garbage", b"\xff\x00", False, "are not a certificate and its key in PEM"),
        (GOOD[0] + 200 * OTHER[0], GOOD[1], False, "clients accept at most 65536"),
        (GOOD[0], GOOD[1] * 20, False, "RSA key of at most 4096 bits"),
        (*weak_rsa_pair(), False, "the certificate's key is too short"),
        (*pair(NOW - timedelta(days=400)), True, "certificate has expired"),
    ],
)
def test_ingress_certificate_check_reports_the_problem_and_whether_the_certificate_is_still_usable(
    certificate, key, usable, expected_text
):
    problem = check_certificate(certificate, key)
    assert expected_text in problem.message
    assert (problem.variant == STILL_SERVED) is usable
