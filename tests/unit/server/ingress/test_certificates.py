"""Tests for checking the TLS certificates that users store in Secrets, and for the resulting messages."""

from edgekube.server.ingress.certificates import check_certificate
from tests.support.ingress.certificates import GOOD, pair

OTHER = pair()


def test_ingress_certificate_check_accepts_a_valid_certificate_with_a_chain():
    assert check_certificate(GOOD[0] + OTHER[0], GOOD[1]) is None
