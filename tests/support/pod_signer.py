"""What a signer of pods' certificates writes."""

from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from edgekube.lib import pki, pod_pki

SIGNER = "a.io/b"


def authority():
    return pki.new_authority("ca", datetime.now(UTC)).certificate.decode()


def verdict(kind):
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
    """Return the status with a certificate for a request's key, to be refreshed at half of its life."""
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
