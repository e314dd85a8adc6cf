"""Describes the errors of aiohttp's client for users."""

import os
import ssl


def describe_client_error(error: BaseException) -> str:
    """Return why a request failed. The caller adds the name of the peer.

    aiohttp's own text contains the repr of the TLS context, and an address that may be that of a tunnel.
    """
    cause = error.__cause__ if isinstance(error.__cause__, OSError) else error
    if isinstance(cause, ssl.SSLCertVerificationError):
        return f"tls: failed to verify certificate: {cause.verify_message}"
    if isinstance(cause, ssl.SSLError):
        return f"tls: {cause.reason or cause.strerror}"
    if isinstance(cause, OSError) and (cause.errno or 0) > 0:
        return os.strerror(cause.errno or 0)
    if isinstance(cause, ConnectionError):
        return "the connection was closed"
    return getattr(cause, "message", "") if hasattr(cause, "request_info") else str(cause) or "no response"
