"""Shortens a node's digest by replacing the objects that all nodes share with checksums.

A digest lists the key and version of every object that a node has. In a large cluster, most of these are
Nodes, Services and EndpointSlices. They are hashed into buckets, and the node sends one checksum per bucket,
which takes 1.5 kB regardless of the cluster's size. The hub answers with the objects in the buckets that
differ.

The functions in this module do no I/O.
"""

import zlib
from collections.abc import Mapping
from hashlib import blake2b

BUCKETS = 256
CHECKSUM_BYTES = 6
MAX_NAMED = 200
"""Up to this many shared objects are listed individually.

That needs no more bytes than the checksums, and the hub then sends only the objects that differ.
"""
PER_NODE_MARKER = "@"
"""A character that marks the name of an object that the hub created for individual nodes.

Such an object is never in a bucket.
"""
_PREFIXES = ("v1/nodes/", "v1/services/", "discovery.k8s.io/v1/endpointslices/")


def bucket_of(key: str) -> int | None:
    """Return the bucket number of an object, or None if the object is always listed individually."""
    return (
        zlib.crc32(key.encode()) % BUCKETS
        if key.startswith(_PREFIXES) and PER_NODE_MARKER not in key
        else None
    )


def checksum_of(key: str, version: str) -> int:
    """Return the checksum of one object. A bucket's checksum is the XOR of its objects' checksums."""
    return int.from_bytes(blake2b(f"{key} {version}".encode(), digest_size=CHECKSUM_BYTES).digest())


def shorten(digest: Mapping[str, str]) -> tuple[dict[str, str], bytes]:
    """Split a digest into individually listed objects and the bucket checksums of the rest.

    The checksums are empty if the digest is small enough to list every object.
    """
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
    """Return the buckets in which a node's `checksums` match the hub's `sums`, one byte per bucket."""
    return bytes(
        bucket
        for bucket, own in enumerate(sums)
        if checksums.startswith(own.to_bytes(CHECKSUM_BYTES), bucket * CHECKSUM_BYTES)
    )
