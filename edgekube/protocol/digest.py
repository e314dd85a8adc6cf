"""Shortens the list of objects that a node sends to the server to resynchronize.

The list, called a digest, has the key and version of every object that the node has. In a large cluster, most
of these are Nodes, Services and EndpointSlices, which all nodes share. They are hashed into buckets, and the
node sends only one checksum per bucket. The checksums take 1.5 kB regardless of the cluster's size. The
server responds with the objects in the buckets whose checksums differ from its own.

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
    """Return the number of the hash bucket for the API object with this key.

    To resynchronize, a node sends the server one checksum per bucket. Return None if the object is in no
    bucket and is always listed individually.
    """
    return (
        zlib.crc32(key.encode()) % BUCKETS
        if key.startswith(_PREFIXES) and PER_NODE_MARKER not in key
        else None
    )


def checksum_of(key: str, version: str) -> int:
    """Return the checksum of one API object's key and version.

    The checksum of a group of objects is the XOR of the checksums of its objects.
    """
    return int.from_bytes(blake2b(f"{key} {version}".encode(), digest_size=CHECKSUM_BYTES).digest())


def shorten(digest: Mapping[str, str]) -> tuple[dict[str, str], bytes]:
    """Shorten a node's map of object keys to versions by replacing some entries with checksums.

    Returns:
        The entries that are still listed individually, and the concatenated checksums of the others. The
        checksums are b"" if the map is small enough to list every entry.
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
    """Compare a node's checksums of its objects with the server's checksums.

    Objects are hashed into numbered buckets, and each bucket has one checksum.

    Args:
        checksums: The node's checksums, concatenated.
        sums: The server's checksums.

    Returns:
        The numbers of the buckets whose checksums are equal, as one byte each.
    """
    return bytes(
        bucket
        for bucket, own in enumerate(sums)
        if checksums.startswith(own.to_bytes(CHECKSUM_BYTES), bucket * CHECKSUM_BYTES)
    )
