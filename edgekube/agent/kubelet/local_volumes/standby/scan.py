"""Determines the files whose contents rsync must compare.

rsync skips a file whose size and modification time match, which does not prove that it is unchanged. The
primary therefore remembers the stamps of the files in the directory of the standby. It lists the files that
have other stamps now, and the standby gives those a wrong time. All functions block.
"""

import os
import secrets
import stat
import struct
from dataclasses import dataclass
from pathlib import Path

from edgekube.agent.kubelet.local_volumes.standby.protocol import MAX_FILES, MAX_SPARSE_FILES, CopyError, Pass
from edgekube.lib.filesystem.changes import entries, settle
from edgekube.lib.filesystem.disk_usage import BLOCK_BYTES

HASH_BYTES = 8
MIN_HOLE_BYTES = 1 << 20
_BUCKETS = 256
_HOLES = struct.Struct(">QQ")


class HashSet:
    """A set of 8-byte hashes that needs about a tenth of the memory of a Python set.

    A pod can choose file names with similar hashes. Python's `hash` selects the bucket because it has a
    random key, so those names cannot all fall into one bucket.
    """

    def __init__(self) -> None:
        self._buckets: dict[int, bytearray] = {}

    def add(self, value: bytes) -> None:
        """Add a hash."""
        self._buckets.setdefault(hash(value) % _BUCKETS, bytearray()).extend(value)

    def __contains__(self, value: bytes) -> bool:
        return value in self._buckets.get(hash(value) % _BUCKETS, b"")


@dataclass(frozen=True, slots=True, kw_only=True)
class Scan:
    """The state of a volume just before a pass."""

    fingerprint: int
    stamps: HashSet


def scan(directory: Path, base: Scan | None) -> tuple[Scan, Pass]:
    """Return a volume's state, and the message that lists the files that have changed since `base`.

    If `base` is None, all files count as changed. Raise CopyError if the volume has too many files.
    """
    stamps = HashSet()
    changed = bytearray()
    fingerprint = 0
    size_bytes = 0
    holes: list[bytes] = []
    for count, entry in enumerate(entries(directory)):
        if count >= MAX_FILES:
            raise CopyError(f"the volume has more than {MAX_FILES:,} files. Export it, and import it again")
        is_known = base is not None and entry.stamp.to_bytes(HASH_BYTES) in base.stamps
        stamp = entry.stamp if is_known else settle(entry)
        stamps.add(stamp.to_bytes(HASH_BYTES))
        fingerprint += stamp
        info = entry.found.about
        size_bytes += _allocated_bytes(info)
        if not is_known and stat.S_ISREG(info.st_mode):
            changed += entry.path_hash.to_bytes(HASH_BYTES)
            hole_bytes = info.st_size - info.st_blocks * BLOCK_BYTES
            if hole_bytes >= MIN_HOLE_BYTES and len(holes) < MAX_SPARSE_FILES:
                holes.append(_HOLES.pack(entry.path_hash, hole_bytes))
    return Scan(fingerprint=fingerprint, stamps=stamps), Pass(bytes(changed), size_bytes, b"".join(holes))


def invalidate(directory: Path, request: Pass) -> int:
    """Make rsync compare the contents of the changed files in a copy, and return the copy's size in bytes."""
    if len(request.holes) % _HOLES.size:
        raise CopyError("the primary sent a malformed list of sparse files")
    holes = dict(_HOLES.iter_unpack(request.holes))
    hashes = HashSet()
    for start in range(0, len(request.changed), HASH_BYTES):
        hashes.add(request.changed[start : start + HASH_BYTES])
    wrong_ns = secrets.randbits(56)
    size_bytes = 0
    for entry in entries(directory):
        found = entry.found
        if stat.S_ISREG(found.about.st_mode) and entry.path_hash.to_bytes(HASH_BYTES) in hashes:
            # Hard links may be separate files on the primary now, and a write in place would change them all.
            # A sparse file that has grown by more than all its data is cheaper to create than to extend.
            if found.about.st_nlink > 1 or found.about.st_size < holes.get(entry.path_hash, 0):
                os.unlink(found.name, dir_fd=found.parent)
                continue
            os.utime(found.name, ns=(wrong_ns, wrong_ns), dir_fd=found.parent, follow_symlinks=False)
        size_bytes += _allocated_bytes(found.about)
    return size_bytes


def _allocated_bytes(info: os.stat_result) -> int:
    names = 1 if stat.S_ISDIR(info.st_mode) else max(info.st_nlink, 1)
    return info.st_blocks * BLOCK_BYTES // names
