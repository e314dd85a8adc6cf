"""Creates TLS contexts that verify certificates in the same way on every Python version.

All TLS contexts come from this module, so that they also select the cipher that suits both machines.
"""

import ssl
from pathlib import Path

from edgekube.lib.net.ciphers import prefer_fast_cipher

X509_V_FLAG_NO_CHECK_TIME = 0x200000


def verifying_context(
    purpose: ssl.Purpose = ssl.Purpose.SERVER_AUTH,
    *,
    cafile: Path | str | None = None,
    cadata: str | None = None,
) -> ssl.SSLContext:
    """Return a TLS context that accepts the same certificate chains as Kubernetes.

    The arguments are those of `ssl.create_default_context`, whose verification flags changed in Python 3.13.
    Like Go's crypto/x509, this context trusts each given certificate even if it is not a root. It also
    accepts certificates without the key identifiers and key usage that RFC 5280 requires. Those are common in
    webhooks and private registries.
    """
    context = ssl.create_default_context(purpose, cafile=cafile, cadata=cadata)  # noqa: TID251
    context.verify_flags = context.verify_flags & ~ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    return prefer_fast_cipher(context)


def unverified_context() -> ssl.SSLContext:
    """Return a client's TLS context that accepts any certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return prefer_fast_cipher(context)


def empty_context(*, is_server: bool) -> ssl.SSLContext:
    """Return a TLS context that has no certificate and trusts none yet."""
    return prefer_fast_cipher(
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    )


def ignore_dates(context: ssl.SSLContext) -> ssl.SSLContext:
    """Disable the check of certificate dates in a client's TLS context, and return the context.

    The key, chain and host name are still verified. Use this only with the cluster's own CAs. A board without
    a real-time clock gets the time from the server, but it must verify that server first. See
    X509_VERIFY_PARAM_set_flags(3).
    """
    context.verify_flags |= X509_V_FLAG_NO_CHECK_TIME
    return context


def certificate_der(pem: bytes) -> bytes:
    """Return the DER form of the first certificate in a PEM file. Text that follows it is ignored.

    Raises:
        ValueError: The file does not start with a certificate.
    """
    body, footer, _ = pem.decode().partition(ssl.PEM_FOOTER)
    return ssl.PEM_cert_to_DER_cert(body + footer)
