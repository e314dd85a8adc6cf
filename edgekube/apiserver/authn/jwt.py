"""Signs and verifies JSON Web Tokens with ES256, which is ECDSA P-256 (RFC 7519, RFC 7518 §3.4)."""

import hashlib
from typing import Any

import msgspec

from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.base64url import decode_base64url, encode_base64url
from edgekube.lib.formats.decoding import decode_json

COORDINATE_BYTES = 32
"""The size of each of the signature's two integers, r and s."""


class InvalidToken(EdgekubeError):
    """The token is malformed or was not signed with this cluster's key."""


class TokenSigner:
    """Signs and verifies tokens with one PEM-encoded private key.

    The `cryptography` library is imported on first use.
    """

    def __init__(self, key: bytes) -> None:
        self._pem = key
        self._loaded: Any = None

    @property
    def _key(self) -> Any:
        if self._loaded is None:
            from cryptography.hazmat.primitives.serialization import load_pem_private_key  # noqa: PLC0415

            self._loaded = load_pem_private_key(self._pem, None)
        return self._loaded

    def sign(self, claims: dict[str, Any]) -> str:
        """Return a signed token that contains the claims."""
        from cryptography.hazmat.primitives import hashes  # noqa: PLC0415
        from cryptography.hazmat.primitives.asymmetric import ec, utils  # noqa: PLC0415

        header = {"alg": "ES256", "kid": self.key_id, "typ": "JWT"}
        signed = (
            f"{encode_base64url(msgspec.json.encode(header))}.{encode_base64url(msgspec.json.encode(claims))}"
        )
        r, s = utils.decode_dss_signature(self._key.sign(signed.encode(), ec.ECDSA(hashes.SHA256())))
        signature = r.to_bytes(COORDINATE_BYTES, "big") + s.to_bytes(COORDINATE_BYTES, "big")
        return f"{signed}.{encode_base64url(signature)}"

    def verify(self, token: str) -> dict[str, Any]:
        """Verify a token's signature and return its claims. The caller must check the expiration.

        Raises:
            InvalidToken: The token is malformed or was signed with another key.
        """
        from cryptography.exceptions import InvalidSignature  # noqa: PLC0415
        from cryptography.hazmat.primitives import hashes  # noqa: PLC0415
        from cryptography.hazmat.primitives.asymmetric import ec, utils  # noqa: PLC0415

        try:
            signed, _, signature = token.rpartition(".")
            header, claims = (
                decode_json(decode_base64url(part), dict[str, Any]) for part in signed.split(".")
            )
            raw = decode_base64url(signature)
            if header.get("alg") != "ES256" or len(raw) != 2 * COORDINATE_BYTES:
                raise InvalidToken("the token is not a JSON Web Token signed with ES256")
            numbers = (
                int.from_bytes(raw[:COORDINATE_BYTES], "big"),
                int.from_bytes(raw[COORDINATE_BYTES:], "big"),
            )
            der = utils.encode_dss_signature(*numbers)
            self._key.public_key().verify(der, signed.encode(), ec.ECDSA(hashes.SHA256()))
        except (ValueError, InvalidSignature) as error:
            raise InvalidToken("the token was not issued by this cluster") from error
        return claims

    def public(self) -> dict[str, str]:
        """Return the public key as a JSON Web Key (RFC 7517, RFC 7518 §6.2)."""
        numbers = self._key.public_key().public_numbers()
        return {
            "use": "sig",
            "kty": "EC",
            "kid": self.key_id,
            "crv": "P-256",
            "alg": "ES256",
            "x": encode_base64url(numbers.x.to_bytes(COORDINATE_BYTES, "big")),
            "y": encode_base64url(numbers.y.to_bytes(COORDINATE_BYTES, "big")),
        }

    @property
    def key_id(self) -> str:
        """Return the ID of the public key (`kid`)."""
        from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat  # noqa: PLC0415

        public = self._key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        return encode_base64url(hashlib.sha256(public).digest())


def looks_like_jwt(token: str) -> bool:
    """Return whether a bearer token has the three-part format of a JWT."""
    return token.startswith("ey") and token.count(".") == 2
