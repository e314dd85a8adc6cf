"""Checks whether HAProxy can serve the certificate in a TLS Secret.

The check loads the certificate with OpenSSL, as HAProxy does, and then performs a TLS handshake in memory.
"""

import os
import ssl

from edgekube.lib.errors import EdgekubeError
from edgekube.lib.libc import memfd_create
from edgekube.lib.net.tls import empty_context
from edgekube.lib.problems import Problem

MAX_CHAIN_BYTES = 64 << 10
"""The maximum size of a PEM certificate chain. Go clients accept 64 KiB, and OpenSSL accepts 100 KiB."""
MAX_KEY_BYTES = 4 << 10
"""The maximum size of a PEM private key. A 4,096-bit RSA key takes about 3,300 bytes.

A larger key costs the shared proxy 30 ms or more per connection.
"""
_KEY_MISMATCH = "tls.key is not the key of tls.crt"
_REASONS = {
    "KEY_VALUES_MISMATCH": _KEY_MISMATCH,
    "KEY_TYPE_MISMATCH": _KEY_MISMATCH,
    "NO_CERTIFICATE_ASSIGNED": _KEY_MISMATCH,
    "EE_KEY_TOO_SMALL": "the certificate's key is too short: use 2048-bit RSA or ECDSA",
    "CA_MD_TOO_WEAK": "the certificate uses MD5 or SHA-1: reissue it with a stronger hash",
}
"""The message for the user, by OpenSSL error reason."""
STILL_SERVED = "StillServed"
"""The variant of a problem whose certificate is served, although clients will report an error."""


class _PassPhraseNeeded(EdgekubeError):
    """The private key is encrypted."""


def check_certificate(certificate: bytes, key: bytes) -> Problem | None:
    """Check a PEM certificate chain and its private key. Return None if there is no problem."""
    if len(certificate) > MAX_CHAIN_BYTES:
        return _problem(f"tls.crt has {len(certificate)} bytes, but clients accept at most {MAX_CHAIN_BYTES}")
    if len(key) > MAX_KEY_BYTES:
        return _problem(
            f"tls.key is too large ({len(key)} bytes). Use an RSA key of at most 4096 bits, or an ECDSA key"
        )
    server = empty_context(is_server=True)
    try:
        _load(server, certificate + b"\n" + key)
        _handshake(server, certificate)
    except _PassPhraseNeeded:
        return _problem("tls.key has a pass phrase: store it without one (openssl pkey -in FILE)")
    except ssl.SSLCertVerificationError as error:
        return _problem(f"clients will refuse the certificate: {error.verify_message}", variant=STILL_SERVED)
    except (ssl.SSLError, ValueError) as error:
        message = f"tls.crt and tls.key are not a certificate and its key in PEM: {error}"
        return _problem(_REASONS.get(getattr(error, "reason", None) or "", message))
    return None


def _problem(message: str, variant: str = "") -> Problem:
    return Problem(reason="BadCertificate", message=message, variant=variant)


def _load(context: ssl.SSLContext, pem: bytes) -> None:
    """Load a certificate chain and key through an in-memory file, because `ssl` reads only files."""

    def refuse() -> bytes:
        # Without this callback, OpenSSL would prompt for the passphrase on the terminal and block.
        raise _PassPhraseNeeded

    descriptor = memfd_create("certificate")
    with os.fdopen(descriptor, "wb", buffering=0) as file:
        file.write(pem)
        context.load_cert_chain(f"/proc/self/fd/{descriptor}", password=refuse)


def _handshake(server: ssl.SSLContext, certificate: bytes) -> None:
    """Perform an in-memory TLS handshake between `server` and a client that trusts `certificate`.

    Raise SSLError if the handshake fails.
    """
    client = empty_context(is_server=False)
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
