"""Builds the statuses that a signer writes to a PodCertificateRequest."""

from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from edgekube.lib import pki, pod_pki

SIGNER = "a.io/b"


def authority():
    """Return the certificate of a new CA in PEM format."""
    return pki.new_authority("ca", datetime.now(UTC)).certificate.decode()


def verdict(kind):
    """Return a status with one true condition of the given type."""
    return {
        "conditions": [
            {
                "type": kind,
                "status": "True",
                "reason": "Test",
                "message": "so",
                "lastTransitionTime": "2026-01-01T00:00:00Z",
            }
        ]
    }


def issued(stub, hours=2):
    """Return a status that contains a certificate for the key in the request.

    The certificate is due for refresh after half of its lifetime.
    """
    begin = datetime.now(UTC).replace(microsecond=0)
    life = timedelta(hours=hours)
    name = x509.Name.from_rfc4514_string("CN=pod")
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).serial_number(1)
    builder = (
        builder.public_key(pod_pki.requested_key(stub)).not_valid_before(begin).not_valid_after(begin + life)
    )
    chain = builder.sign(Ed25519PrivateKey.generate(), None).public_bytes(Encoding.PEM).decode()
    times = {"notBefore": begin, "beginRefreshAt": begin + life / 2, "notAfter": begin + life}
    return {
        "certificateChain": chain,
        **verdict("Issued"),
        **{key: at.isoformat() for key, at in times.items()},
    }
