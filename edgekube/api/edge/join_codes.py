"""Computes the short code and the PIN that a board shows on screen while it joins a cluster.

An administrator compares the code to verify that a join request comes from this board. The administrator can
also enter the PIN, which proves to the board that its owner approved the request. The functions in this
module do no I/O.
"""

import hashlib
import hmac

ALPHABET = "23456789ABCDEFGHJKLMNPQRSTUVWXYZ"
"""The characters of codes and PINs. The easily confused 0, 1, I and O are left out."""
CODE_LENGTH = 8
PIN_LENGTH = 12
PBKDF2_ITERATIONS = 2048
"""The number of PBKDF2 iterations.

A rogue server chooses the nonce, so it could search for one that produces a given code. Each of the 2**40
attempts must therefore be expensive.
"""


def short_code(key: str, nonce: str, *, authority: str) -> str:
    """Compute the code that identifies a board's request to join, in the form `ABCD-EFGH`.

    Args:
        key: The hash of the board's public key.
        nonce: The random value that the server chose.
        authority: The hash that identifies the cluster's CA.
    """
    digest = hashlib.pbkdf2_hmac("sha256", f"{key} {authority}".encode(), nonce.encode(), PBKDF2_ITERATIONS)
    return _grouped(digest[:CODE_LENGTH])


def pin_of(private_key: bytes) -> str:
    """Derive the PIN that a board shows while it joins a cluster, in the form `ABCD-EFGH-JKLM`.

    The PIN is never sent over the network.
    """
    return _grouped(hmac.digest(private_key, b"edgekube join pin", "sha256")[:PIN_LENGTH])


def pin_proof(pin: str, authority: str) -> str:
    """Compute the value that proves knowledge of a joining board's PIN.

    Args:
        pin: The PIN that the board shows on its screen.
        authority: The hash that identifies the cluster's CA. The proof is valid only for that cluster.
    """
    return hashlib.pbkdf2_hmac(
        "sha256", normalized(pin).encode(), authority.encode(), PBKDF2_ITERATIONS
    ).hex()


def normalized(text: str) -> str:
    """Convert a joining board's code or PIN to upper case, and remove hyphens and spaces."""
    return text.upper().replace("-", "").replace(" ", "")


def is_code(text: str) -> bool:
    """Return whether a string looks like the code that a joining board shows, as in `ABCD-EFGH`."""
    return len(letters := normalized(text)) == CODE_LENGTH and set(letters) <= set(ALPHABET)


def printable(text: str, limit: int) -> str:
    """Truncate untrusted text to `limit` characters and make it safe to print on a terminal.

    Every character that is not printable ASCII becomes "?".
    """
    return "".join(letter if " " <= letter <= "~" else "?" for letter in text[:limit])


def _grouped(digest: bytes) -> str:
    letters = "".join(ALPHABET[byte % len(ALPHABET)] for byte in digest)
    return "-".join(letters[at : at + 4] for at in range(0, len(letters), 4))
