"""Define the phases of a CA rotation, and derive a server's keys from its current phase.

A rotation replaces every CA, the ServiceAccount key, the admin token and the backup key. One file holds the
old keys, the new keys and the phase. A server enters a phase by saving that file and restarting its
components. At each start, `install` writes the keys of the saved phase, so a power cut does no harm.

`edgekube.server.security.rotation_service` moves the servers through the phases.
"""

import secrets
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import Enum
from pathlib import Path

import msgspec

from edgekube.config.joining import authority_history
from edgekube.host.board.preflight import EARLIEST_CLOCK
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import DamagedFile, remove_mirrored
from edgekube.server.security import server_files

CA_NOT_BEFORE = datetime.fromtimestamp(EARLIEST_CLOCK, UTC)
"""The start of the validity period of every CA certificate."""
SERVER_CA = "tls/server-ca.crt"


class Phase(Enum):
    """The stage that a CA rotation has reached on one server, in order."""

    PREPARED = "prepared"
    """The server has saved the new keys, but does not use them."""
    TRUSTING = "trusting"
    """The server signs with the old keys, and accepts both the old and the new ones."""
    OVERLAP = "overlap"
    """The server signs with the new keys, and accepts both."""
    RETIRED = "retired"
    """The server accepts only the new keys."""
    COMPLETE = "complete"
    """The credentials in the store have been replaced too."""

    @property
    def number(self) -> int:
        """The position of this phase in a rotation."""
        return list(Phase).index(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class Rotation:
    """The state of a server's latest CA rotation.

    Attributes:
        id: The hash of the new server CA.
        overlap_seconds: The time for which the old credentials stay valid.
        started: The time at which the rotation was requested, in Unix seconds.
        old: The files that are replaced, by name. It is empty when the rotation is complete.
        new: The files that replace them, by name. It is empty when the rotation is complete.
    """

    id: str
    phase: Phase
    overlap_seconds: float = 0.0
    started: float = 0.0
    old: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    new: Mapping[str, bytes] = field(default_factory=dict, repr=False)

    @property
    def signing(self) -> Mapping[str, bytes]:
        """The files that the server uses in this phase."""
        return self.new if self.phase.number >= Phase.OVERLAP.number else self.old

    @property
    def also_accepted(self) -> Mapping[str, bytes]:
        """The files with the keys that the server accepts in this phase, but does not sign with."""
        return {Phase.TRUSTING: self.new, Phase.OVERLAP: self.old}.get(self.phase, {})

    def belongs_to(self, server_ca: bytes) -> bool:
        """Return whether this rotation starts or ends with the given certificate of the server CA."""
        return server_ca in {self.old.get(SERVER_CA), self.new.get(SERVER_CA)}


def new_authority(name: str, now: datetime) -> pki.KeyPair:
    """Create one of the cluster's CAs. Its name is unique, so that verifiers can hold two generations."""
    # The clock may be wrong, so the CA is valid from a fixed date in the past.
    return pki.new_authority(
        f"edgekube-{name}-ca@{secrets.token_hex(4)}", max(now, CA_NOT_BEFORE), begin=CA_NOT_BEFORE
    )


def authority_in(files: Mapping[str, bytes], name: str) -> pki.KeyPair | None:
    """Return the CA with this name from the files of a rotation, or None if they do not contain it."""
    stem = f"tls/{name}-ca"
    return pki.KeyPair(files[f"{stem}.crt"], files[f"{stem}.key"]) if f"{stem}.crt" in files else None


def new_rotation(root: Path, *, overlap_seconds: float, now: datetime) -> Rotation:
    """Create new keys for the server whose directory is `root`, without saving them."""
    old = server_files.read_files(root, server_files.ROTATED_FILES)
    new = {name: create() for name, create in server_files.SECRET_FILES.items()}
    for name in server_files.AUTHORITIES:
        if (previous := authority_in(old, name)) is None:
            continue
        authority = new_authority(name, now)
        stem = f"tls/{name}-ca"
        new |= {f"{stem}.crt": authority.certificate, f"{stem}.key": authority.key}
        file = root / f"{stem}.crt"
        if (history := f"{stem}-history.crt") in server_files.HISTORY_FILES:
            new[history] = authority.certificate + b"".join(authority_history.authorities(file))
        if (chain := f"{stem}-chain.crt") in server_files.HISTORY_FILES:
            cross_certificate = pki.cross_sign(authority.certificate, previous)
            new[chain] = cross_certificate + authority_history.cross_certificates(file)
    return Rotation(
        id=pki.fingerprint(new[SERVER_CA]),
        phase=Phase.PREPARED,
        overlap_seconds=overlap_seconds,
        started=now.timestamp(),
        old=old,
        new=new,
    )


def load(root: Path) -> Rotation | None:
    """Return the latest rotation of the server whose directory is `root`, or None if it has no record."""
    with suppress(FileNotFoundError, DamagedFile, msgspec.DecodeError):
        return msgspec.json.decode(server_files.read_file(root, server_files.ROTATION), type=Rotation)
    return None


def save(root: Path, rotation: Rotation) -> None:
    """Save the state of a rotation. Raise OSError on failure."""
    server_files.write_file(root, server_files.ROTATION, msgspec.json.encode(rotation))


def install(root: Path) -> None:
    """Write the keys that belong to the saved phase of a rotation, if one is in progress."""
    rotation = load(root)
    if rotation is None or rotation.phase is Phase.COMPLETE:
        return
    if not rotation.belongs_to(server_files.read_file(root, SERVER_CA)):
        # A snapshot of another cluster was restored during the rotation.
        remove_mirrored(root / server_files.ROTATION)
        return
    # The history must know a CA before that CA is installed.
    for name in (*server_files.HISTORY_FILES, *server_files.ROTATED_FILES):
        if name in rotation.signing:
            server_files.write_file(root, name, rotation.signing[name])
