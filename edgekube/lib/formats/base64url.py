"""Base64 with the URL-safe alphabet and without padding (RFC 4648, section 5, and RFC 7515, section 2)."""

import base64


def encode_base64url(data: bytes) -> str:
    """Encode bytes as URL-safe base64 without padding."""
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def decode_base64url(text: str) -> bytes:
    """Decode text with or without padding.

    Raises:
        ValueError: The text has an invalid length or an invalid character.
    """
    return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
