"""
Digests in buckets: the objects that all nodes have are compared by checksums instead of by name.

A node of a large cluster sends 1.5 kB at a resync, however many Nodes and Services there are; the hub answers with
the objects of the buckets that differ. Pure.
"""

import zlib
from collections.abc import Mapping
from hashlib import blake2b

BUCKETS = 256
CHECKSUM_BYTES = 6
MAX_NAMED = 200
"""Up to so many such objects are named one by one: no more bytes, and only what differs comes back."""
OWN_MARK = "@"
"""In the name of an object that the hub made for single nodes."""
_PREFIXES = ("v1/nodes/", "v1/services/", "discovery.k8s.io/v1/endpointslices/")


def bucket_of(key: str) -> int | None:
    """Return the bucket of an object; None for one that is always named."""
    return zlib.crc32(key.encode()) % BUCKETS if key.startswith(_PREFIXES) and OWN_MARK not in key else None


def checksum_of(key: str, version: str) -> int:
    """Return an object's part of its bucket's checksum, which is the XOR of those."""
    return int.from_bytes(blake2b(f"{key} {version}".encode(), digest_size=CHECKSUM_BYTES).digest())


def shorten(digest: Mapping[str, str]) -> tuple[dict[str, str], bytes]:
    """Return the objects to name, and the checksums of the others."""
    named = {}
    sums = [0] * BUCKETS
    for key, version in digest.items():
        if (bucket := bucket_of(key)) is None:
            named[key] = version
        else:
            sums[bucket] ^= checksum_of(key, version)
    if len(digest) - len(named) <= MAX_NAMED:
        return dict(digest), b""
    return named, b"".join(each.to_bytes(CHECKSUM_BYTES) for each in sums)


def equal_buckets(checksums: bytes, sums: list[int]) -> bytes:
    """Return the numbers of the buckets in which a node's `checksums` agree with `sums`."""
    return bytes(
        bucket
        for bucket, own in enumerate(sums)
        if checksums.startswith(own.to_bytes(CHECKSUM_BYTES), bucket * CHECKSUM_BYTES)
    )
