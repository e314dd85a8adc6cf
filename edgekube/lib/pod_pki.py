"""Generates keys and parses certificates for pods (KEP-3257, KEP-4317).

Users choose the signers and key algorithms of pod certificates. The cluster's own certificates are in `pki`.

The agent runs this module as a separate process, with the key type as its argument. The agent therefore does
not keep the `cryptography` package (19 MB) in memory.
"""

import base64
import json
import sys
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

RSA_BITS = {"RSA3072": 3072, "RSA4096": 4096}
CURVES = {"ECDSAP256": ec.SECP256R1(), "ECDSAP384": ec.SECP384R1(), "ECDSAP521": ec.SECP521R1()}
_UNREADABLE = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)


class Certificate(NamedTuple):
    """The fields of a certificate that validation needs.

    `pem` is in canonical form, and `key` can be compared with other public keys.
    """

    pem: str
    key: object
    is_authority: bool
    not_before: datetime
    not_after: datetime


def read_certificates(pem: str) -> list[Certificate]:
    """Parse all certificates in PEM text. Return [] if any block is not a valid certificate."""
    try:
        found = [
            Certificate(
                each.public_bytes(Encoding.PEM).decode(),
                each.public_key(),
                any(isinstance(one.value, x509.BasicConstraints) and one.value.ca for one in each.extensions),
                each.not_valid_before_utc,
                each.not_valid_after_utc,
            )
            for each in x509.load_pem_x509_certificates(pem.encode())
        ]
    except _UNREADABLE:
        return []
    return found if len(found) == pem.count("-----BEGIN ") else []


def requested_key(stub: str) -> object | None:
    """Return the public key of a base64-encoded DER certificate request (PKCS#10).

    Return None if the key type is unsupported or the request's signature is invalid.
    """
    with suppress(*_UNREADABLE):
        request = x509.load_der_x509_csr(base64.b64decode(stub))
        key = request.public_key()
        is_supported = (
            isinstance(key, ed25519.Ed25519PublicKey)
            or (isinstance(key, rsa.RSAPublicKey) and key.key_size in RSA_BITS.values())
            or (
                isinstance(key, ec.EllipticCurvePublicKey)
                and key.curve.name in {each.name for each in CURVES.values()}
            )
        )
        if is_supported and request.is_signature_valid:
            return key
    return None


def new_request(key_type: str) -> tuple[str, str]:
    """Generate a private key and an empty certificate request that is signed with it.

    Returns:
        The key as PEM-encoded PKCS#8, and the request as base64-encoded DER.
    """
    key: rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey
    if key_type == "ED25519":
        key = ed25519.Ed25519PrivateKey.generate()
        digest = None
    elif key_type in CURVES:
        key = ec.generate_private_key(CURVES[key_type])
        digest = hashes.SHA256()
    else:
        key = rsa.generate_private_key(65537, RSA_BITS[key_type])
        digest = hashes.SHA256()
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, digest)
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return private.decode(), base64.b64encode(request.public_bytes(Encoding.DER)).decode()


if __name__ == "__main__":
    json.dump(new_request(sys.argv[1]), sys.stdout)
