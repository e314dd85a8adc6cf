"""Exchange the records of `edgekube.server.security.revocations` between servers.

A server records only the revocations that happen while it runs. It therefore adds the records of the other
servers to its own when it joins and whenever it starts. Otherwise, restoring an older snapshot on this server
would bring back the nodes, join tokens and users that were removed in its absence.
"""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from edgekube.server.security.server_files import read_files, write_file

REPLACED_KEYS = "mosquitto/replaced-keys.json"
RECORDS = (
    "mosquitto/deleted-nodes.json",
    "mosquitto/deleted-nodes.regranted",
    "mosquitto/spent-tokens.json",
    "mosquitto/removed-users.json",
    REPLACED_KEYS,
)
"""The files that servers exchange, relative to the data directory. Each is a JSON object keyed by UID."""


def read_records(root: Path) -> dict[str, bytes]:
    """Return the contents of the RECORDS that exist under `root`, by name."""
    return read_files(root, RECORDS)


def merge_records(root: Path, files: Mapping[str, bytes]) -> None:
    """Add the RECORDS among another server's `files` to those under `root`. A malformed record is ignored.

    Call this before the server's components are created, because they read the records only once.

    Raises:
        OSError: A record cannot be written.
    """
    own = read_records(root)
    for name in files.keys() & RECORDS:
        merge = _merge_histories if name == REPLACED_KEYS else _merge_revoked
        with suppress(msgspec.DecodeError):
            if added := merge(own.get(name, b"{}"), files[name]):
                write_file(root, name, added)


def _merge_revoked(own: bytes, other: bytes) -> bytes:
    """Return the union of two records, or b"" if `other` adds nothing."""
    known, received = (msgspec.json.decode(each, type=dict[str, str]) for each in (own, other))
    merged = received | known
    return b"" if merged == known else msgspec.json.encode(merged)


def _merge_histories(own: bytes, other: bytes) -> bytes:
    """Return the union of two records of replaced keys, or b"" if `other` adds nothing."""
    known, received = (msgspec.json.decode(each, type=dict[str, list[str]]) for each in (own, other))
    merged = dict(known)
    for uid, theirs in received.items():
        if not theirs:
            continue
        ours = known.get(uid) or theirs
        # The other server may have missed a replacement too, so its latest key must provably be newer.
        is_newer = ours[-1] in theirs and theirs[-1] not in ours
        latest = theirs[-1] if is_newer else ours[-1]
        merged[uid] = [*sorted({*ours, *theirs[:-1]} - {latest}), latest]
    return b"" if merged == known else msgspec.json.encode(merged)
