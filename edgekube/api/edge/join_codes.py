"""
Short codes and PINs that people read off a board's screen. Pure.

The code shows the approver that a request is this board's. The PIN shows a board that the approver is its owner.
"""

import hashlib
import hmac

ALPHABET = "23456789ABCDEFGHJKLMNPQRSTUVWXYZ"
"""Without 0, 1, I and O."""
CODE_LENGTH = 8
PIN_LENGTH = 12
ROUNDS = 2048
"""A false server draws the nonce itself: each of its 2**40 tries for a given code has to be expensive."""


def short_code(key: str, nonce: str, *, authority: str) -> str:
    """Return `ABCD-EFGH` for the digests of a board's key and of the cluster's CA, and the server's nonce."""
    digest = hashlib.pbkdf2_hmac("sha256", f"{key} {authority}".encode(), nonce.encode(), ROUNDS)
    return _grouped(digest[:CODE_LENGTH])


def pin_of(private_key: bytes) -> str:
    """Return a board's PIN, `ABCD-EFGH-JKLM`; it is never sent."""
    return _grouped(hmac.digest(private_key, b"edgekube join pin", "sha256")[:PIN_LENGTH])


def pin_proof(pin: str, authority: str) -> str:
    """Return the proof of knowing a PIN; it is good only from the cluster whose CA has the digest `authority`."""
    return hashlib.pbkdf2_hmac("sha256", normalized(pin).encode(), authority.encode(), ROUNDS).hex()


def normalized(typed: str) -> str:
    """Return a code or PIN in upper case, without hyphens and spaces."""
    return typed.upper().replace("-", "").replace(" ", "")


def is_code(typed: str) -> bool:
    """Tell whether a word may be a short code."""
    return len(letters := normalized(typed)) == CODE_LENGTH and set(letters) <= set(ALPHABET)


def printable(text: str, limit: int) -> str:
    """Return a stranger's text cut to `limit` characters, without any that a terminal would obey."""
    return "".join(letter if " " <= letter <= "~" else "?" for letter in text[:limit])


def _grouped(digest: bytes) -> str:
    letters = "".join(ALPHABET[byte % len(ALPHABET)] for byte in digest)
    return "-".join(letters[at : at + 4] for at in range(0, len(letters), 4))
