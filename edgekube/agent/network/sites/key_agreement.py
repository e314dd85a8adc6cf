"""X25519 key agreement (RFC 7748), with which a node proves its identity to its neighbors.

The agent cannot import `cryptography`, which costs 19 MB of memory. Python's integers do not take constant
time, so use these keys for nothing but neighbor probes. Keys are hexadecimal strings.
"""

_PRIME = 2**255 - 19
_A24 = 121665
_BASE_POINT = "09"


def public_key(private: str) -> str:
    """Return the public key that belongs to a private key."""
    return shared_secret(private, _BASE_POINT)


def shared_secret(private: str, public: str) -> str:
    """Return the secret that only the owners of two keys can compute, or "" if a key is invalid."""
    try:
        scalar, point = (int.from_bytes(bytes.fromhex(key), "little") % 2**255 for key in (private, public))
    except ValueError:
        return ""
    scalar = scalar & ~7 | 2**254
    # The Montgomery ladder keeps two projective points whose difference is `point`.
    ladder = [(1, 0), (point, 1)]
    for position in reversed(range(255)):
        bit = scalar >> position & 1
        x, z = ladder[bit]
        other_x, other_z = ladder[1 - bit]
        plus = (x + z) ** 2 % _PRIME
        minus = (x - z) ** 2 % _PRIME
        first = (other_x - other_z) * (x + z) % _PRIME
        second = (other_x + other_z) * (x - z) % _PRIME
        ladder[bit] = (plus * minus % _PRIME, (plus - minus) * (plus + _A24 * (plus - minus)) % _PRIME)
        ladder[1 - bit] = ((first + second) ** 2 % _PRIME, point * (first - second) ** 2 % _PRIME)
    x, z = ladder[0]
    secret = x * pow(z, _PRIME - 2, _PRIME) % _PRIME
    return secret.to_bytes(32, "little").hex() if secret else ""
