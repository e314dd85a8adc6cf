"""Generates the UIDs of new objects, which are random UUIDs (RFC 9562, version 4)."""

import os

BLOCK_BYTES = 4096
"""The number of random bytes to read at once.

A system call releases the GIL, which costs more than a UUID.
"""
UUID_BYTES = 16


class UidGenerator:
    """Generates UUIDs from blocks of random bytes that it reads from the kernel."""

    def __init__(self) -> None:
        self._block = b""
        self._used = 0

    def generate(self) -> str:
        """Return a new UUID as a string of 36 characters."""
        start = self._used
        self._used = self._used + UUID_BYTES
        if self._used > len(self._block):
            self._block = os.urandom(BLOCK_BYTES)
            start = 0
            self._used = UUID_BYTES
        number = bytearray(self._block[start : self._used])
        number[6] = number[6] & 0x0F | 0x40
        number[8] = number[8] & 0x3F | 0x80
        text = number.hex()
        return f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:]}"
