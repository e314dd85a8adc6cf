"""Prepare a node's key and certificate request for joining, and save the server's response."""

import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from edgekube.agent.joining.node_certificates import save_certificates
from edgekube.api.edge.join_codes import printable
from edgekube.config import membership
from edgekube.config.joining import trust
from edgekube.config.joining.authority_history import history_file
from edgekube.config.joining.messages import JoinAnswer
from edgekube.config.membership import Membership, NotJoined
from edgekube.config.paths import AgentPaths
from edgekube.host.board.facts import board_model, serial_number
from edgekube.host.board.system_files import SystemFiles
from edgekube.lib import pki
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.checked import (
    DamagedFile,
    mirror_exists,
    read_checked_mirror,
    remove_mirrored,
    write_checked,
    write_checked_mirror,
)

NODES = "system:nodes"
USER_PREFIX = "system:node:"
MAX_NAME_LENGTH = 64 - len(USER_PREFIX)


class InvalidApplicant(EdgekubeError):
    """The node's name cannot be used to create a certificate signing request."""


def read_credential(path: Path) -> bytes | None:
    """Return a key or certificate of the node, or None if it and its copy are missing or damaged."""
    try:
        return read_checked_mirror(path)
    except (FileNotFoundError, DamagedFile):
        return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Applicant:
    """The identity of a node that requests to join a cluster.

    `key` and `csr` are PEM. `member` is the record of an earlier join that is stored on the disk, or None if
    there is no such record.
    """

    paths: AgentPaths
    name: str
    serial: str
    model: str
    key_file: Path
    key: bytes
    csr: str
    member: Membership | None
    is_copied: bool
    """Whether the stored key belongs to another board."""

    @classmethod
    def load(
        cls, paths: AgentPaths, name: str, *, files: SystemFiles, replace_key: bool = False
    ) -> "Applicant":
        """Load or create the node's key, and build a certificate signing request.

        Args:
            paths: The paths of the agent's files.
            name: The requested node name.
            files: The system files from which the board's serial number and model are read.
            replace_key: Whether to replace an intact key. A replacement that was interrupted is always
                continued. Only a server on the same machine accepts the new key.

        Raises:
            InvalidApplicant: The name is too long.
            OSError: A new key cannot be written.
        """
        if len(name) > MAX_NAME_LENGTH:
            raise InvalidApplicant(
                f"--node-name {name}: the name is too long for a certificate. Use at most "
                f"{MAX_NAME_LENGTH} characters"
            )
        serial = serial_number(files)
        is_copied = membership.is_copied(paths, serial)
        key_file = paths.key
        key = None if is_copied else read_credential(key_file)
        if key is None:
            # Create a separate key for each board that this SD card, or a copy of it, is used in. The old key
            # is kept until the new one is approved, so that the card still works in its original board.
            key_file = paths.pending_key(serial)
            key = read_credential(key_file)
        elif replace_key or read_credential(paths.next_key):
            key_file = paths.next_key
            key = read_credential(key_file)
        if key is None:
            key = pki.new_key()
            (write_checked_mirror if key_file == paths.next_key else write_checked)(key_file, key)
        csr = pki.request(key, pki.Subject(name=USER_PREFIX + name, organizations=(NODES,), serial=serial))
        try:
            member = membership.load(paths.membership)
        except NotJoined:
            member = None
        return cls(
            paths=paths,
            name=name,
            serial=serial,
            model=printable(board_model(files), 64),
            key_file=key_file,
            key=key,
            csr=csr.decode(),
            member=member,
            is_copied=is_copied,
        )

    @property
    def is_member(self) -> bool:
        """Whether the node has already joined a cluster with this private key, or with the one it replaces.

        Such a node only needs to find its server again or to obtain new certificates.
        """
        return self.member is not None and self.key_file in {self.paths.key, self.paths.next_key}

    def save(self, answer: JoinAnswer, *, server: str) -> None:
        """Save the node's certificates and its cluster membership file after a successful join.

        For a new node, the membership file is written last, because its presence means that all other files
        are complete. For a node that has joined before, the broker CA is written last. If a power cut
        interrupts the switch to new CAs, the node therefore still cannot verify a broker and starts again.

        Args:
            answer: The server's response.
            server: The URL of the server that responded.
        """
        paths = self.paths
        authorities = [each.encode() for each in answer.authorities]
        hashes = list(map(pki.fingerprint, authorities))
        joined = Membership(answer.node_name, answer.facts, server, hashes[0])
        if not self._keeps_pods(joined, hashes):
            shutil.rmtree(paths.desired_state, ignore_errors=True)
        if not self.is_member:
            remove_mirrored(paths.membership)
            write_checked_mirror(paths.broker_authority, answer.broker_authority.encode(), mode=0o644)
        if len(authorities) > 1:
            write_checked_mirror(history_file(paths.api_authority), b"".join(authorities), mode=0o644)
        write_checked_mirror(paths.api_authority, authorities[0], mode=0o644)
        # These steps also complete an earlier attempt that a power cut ended while it saved the key.
        write_checked_mirror(paths.key, self.key)
        if self.key_file != paths.key or not mirror_exists(paths.key_serial):
            write_checked_mirror(paths.key_serial, self.serial.encode())
        paths.pending_key(self.serial).unlink(missing_ok=True)
        remove_mirrored(paths.next_key)
        if answer.certificates:
            save_certificates(answer.certificates.encode(), paths)
        membership.save(paths.membership, joined)
        write_checked_mirror(paths.broker_authority, answer.broker_authority.encode(), mode=0o644)

    def _keeps_pods(self, joined: Membership, hashes: Sequence[str]) -> bool:
        """Return whether the desired state on the disk belongs to the node that has just joined.

        The pods of another cluster, or of another node whose SD card was copied, must not start.
        `hashes` are those of the cluster's current and former server CAs.
        """
        if self.is_copied or trust.known_authority(self.paths) not in {"", *hashes}:
            return False
        if self.member is None:
            return self.key_file == self.paths.key
        return self.member.node_name == joined.node_name
