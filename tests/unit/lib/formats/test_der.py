"""Tests that the DER decoder finds the same public key as a complete X.509 parser."""

import contextlib
import warnings

import pytest
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from edgekube.lib import pki
from edgekube.lib.clock import utcnow
from edgekube.lib.formats.decoding import MalformedData
from edgekube.lib.formats.der import public_key
from edgekube.lib.net.tls import certificate_der

CERTIFICATE = certificate_der(pki.new_authority("ca", utcnow()).certificate)


def reference_key(certificate):
    key = x509.load_der_x509_certificate(certificate).public_key()
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def test_changed_certificate_is_refused_or_has_the_key_that_cryptography_finds():
    assert public_key(CERTIFICATE) == reference_key(CERTIFICATE)
    refusals = (ValueError, UnsupportedAlgorithm, x509.InvalidVersion)
    for position, byte in enumerate(CERTIFICATE):
        changed = CERTIFICATE[:position] + bytes([(byte + 1) % 256]) + CERTIFICATE[position + 1 :]
        with contextlib.suppress(*refusals), warnings.catch_warnings(action="ignore"):
            assert public_key(changed) == reference_key(changed)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        pytest.param(lambda data: data[:-1], "truncated", id="truncated"),
        pytest.param(lambda data: data * 2, "follows the signature", id="second certificate"),
        pytest.param(lambda data: b"\x30\x80" + data[4:] + b"\0\0", "definite length", id="BER"),
    ],
)
def test_only_one_complete_certificate_is_accepted(change, reason):
    with pytest.raises(MalformedData, match=reason):
        public_key(change(CERTIFICATE))
