"""Whether a TLS Secret can be served: OpenSSL loads it as HAProxy does, then a client in this process tries it."""

import os
import ssl
from typing import NamedTuple

from edgekube.lib.errors import EdgekubeError

LONGEST_CHAIN = 64 << 10
"""Bytes of PEM; TLS clients refuse longer ones (Go takes 64 KiB, OpenSSL 100)."""
LONGEST_KEY = 4 << 10
"""Bytes of PEM: an RSA key of 4,096 bits has 3,300. A longer one costs the proxy, which all share, 30 ms and more a connection."""
_OTHER_KEY = "tls.key is not the key of tls.crt"
_REASONS = {
    "KEY_VALUES_MISMATCH": _OTHER_KEY,
    "KEY_TYPE_MISMATCH": _OTHER_KEY,
    "NO_CERTIFICATE_ASSIGNED": _OTHER_KEY,
    "EE_KEY_TOO_SMALL": "its key is too short: use RSA with 2048 bits or ECDSA",
    "CA_MD_TOO_WEAK": "it is signed with MD5 or SHA-1: have it issued anew",
}
"""OpenSSL's reason → what to say."""


class CertificateProblem(NamedTuple):
    """What is wrong with a certificate; `usable`: it is served all the same, and clients will complain."""

    message: str
    usable: bool = False


class _PassPhraseNeeded(EdgekubeError):
    """The private key is encrypted."""


def check_certificate(certificate: bytes, key: bytes) -> CertificateProblem | None:
    """Return what is wrong with a certificate chain and its private key (PEM), None if nothing is."""
    if len(certificate) > LONGEST_CHAIN:
        return CertificateProblem(f"tls.crt has {len(certificate)} bytes, clients take {LONGEST_CHAIN}")
    if len(key) > LONGEST_KEY:
        return CertificateProblem(f"tls.key has {len(key)} bytes: use RSA with 4096 bits at most, or ECDSA")
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        _load(server, certificate + b"\n" + key)
        _shake_hands(server, certificate)
    except _PassPhraseNeeded:
        return CertificateProblem("tls.key has a pass phrase: store it without one (openssl pkey -in FILE)")
    except ssl.SSLCertVerificationError as error:
        return CertificateProblem(f"clients will refuse it: {error.verify_message}", usable=True)
    except (ssl.SSLError, ValueError) as error:
        said = f"tls.crt and tls.key are not a certificate and its key in PEM: {error}"
        return CertificateProblem(_REASONS.get(getattr(error, "reason", None) or "", said))
    return None


def _load(context: ssl.SSLContext, pem: bytes) -> None:
    """Load a chain and key; `ssl` reads files only, so from one that is in memory."""

    def refuse() -> bytes:
        # Without this OpenSSL asks on the terminal, and waits.
        raise _PassPhraseNeeded

    descriptor = os.memfd_create("certificate")
    with os.fdopen(descriptor, "wb", buffering=0) as file:
        file.write(pem)
        context.load_cert_chain(f"/proc/self/fd/{descriptor}", password=refuse)


def _shake_hands(server: ssl.SSLContext, certificate: bytes) -> None:
    """Connect a client that trusts the certificate itself; raises SSLError as the client does."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    client.load_verify_locations(cadata=certificate.decode("ascii", "replace"))
    up = ssl.MemoryBIO()
    down = ssl.MemoryBIO()
    ends = [client.wrap_bio(down, up), server.wrap_bio(up, down, server_side=True)]
    while ends:
        for end in tuple(ends):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
            ends.remove(end)
