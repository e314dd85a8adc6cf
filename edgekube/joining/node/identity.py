"""Prepare a node's key and certificate request for joining, and save the server's response."""

import hashlib
import shutil
from dataclasses import dataclass
from pathlib import Path

from edgekube.api.edge.join_codes import printable
from edgekube.board.facts import board_model, serial_number
from edgekube.board.system_files import SystemFiles
from edgekube.config import membership
from edgekube.config.membership import Membership, NotJoined
from edgekube.config.paths import AgentPaths
from edgekube.joining.messages import JoinAnswer
from edgekube.lib import pki
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import write_atomic
from edgekube.security.node_certificates import save_certificates

NODES = "system:nodes"
USER_PREFIX = "system:node:"
MAX_NAME_LENGTH = 64 - len(USER_PREFIX)


class InvalidApplicant(EdgekubeError):
    """The node's name or key cannot be used to create a certificate signing request."""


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

    @classmethod
    def load(cls, paths: AgentPaths, name: str, *, files: SystemFiles) -> "Applicant":
        """Load or create the node's key, and build a certificate signing request.

        Args:
            paths: The paths of the agent's files.
            name: The requested node name.
            files: The system files from which the board's serial number and model are read.

        Raises:
            InvalidApplicant: The name is too long, or the key file is damaged.
            OSError: The key file cannot be read or written.
        """
        if len(name) > MAX_NAME_LENGTH:
            raise InvalidApplicant(
                f"--node-name {name}: the name is too long for a certificate. Use at most "
                f"{MAX_NAME_LENGTH} characters"
            )
        serial = serial_number(files)
        key_file = paths.key
        if not key_file.exists() or membership.is_copied(paths, serial):
            # Create a separate key for each board that this SD card, or a copy of it, is used in. The old key
            # is kept until the new one is approved, so that the card still works in its original board.
            key_file = key_file.with_name(f"applicant-{hashlib.sha256(serial.encode()).hexdigest()[:16]}.key")
        if not key_file.exists():
            write_atomic(key_file, pki.new_key())
        key = key_file.read_bytes()
        try:
            csr = pki.request(
                key, pki.Subject(name=USER_PREFIX + name, organizations=(NODES,), serial=serial)
            )
        except ValueError as error:
            raise InvalidApplicant(f"{key_file} is damaged; delete it to join with a new key") from error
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
        )

    @property
    def is_member(self) -> bool:
        """Whether the node has already joined a cluster with this private key.

        Such a node only needs to find its server again or to obtain new certificates.
        """
        return self.member is not None and self.key_file == self.paths.key

    def save(self, answer: JoinAnswer, authority: bytes, *, server: str) -> None:
        """Save the node's certificates and its cluster membership file after a successful join.

        The membership file is written last, because its presence means that all other files are complete.

        Args:
            answer: The server's response.
            authority: The server's CA certificate, as PEM.
            server: The URL of the server that responded.
        """
        paths = self.paths
        if not self.is_member:
            paths.membership.unlink(missing_ok=True)
            if paths.api_authority.exists() and paths.api_authority.read_bytes() != authority:
                # The pods of the previous cluster must not start again.
                shutil.rmtree(paths.desired_state, ignore_errors=True)
            write_atomic(paths.api_authority, authority, mode=0o644)
            write_atomic(paths.broker_authority, answer.broker_authority.encode(), mode=0o644)
        if self.key_file != paths.key:
            # The pods on a copied SD card belong to another node. They must not start before this node has
            # received its own desired state.
            shutil.rmtree(paths.desired_state, ignore_errors=True)
            write_atomic(paths.key, self.key)
            write_atomic(paths.key_serial, self.serial.encode())
            self.key_file.unlink()
        if answer.certificates:
            save_certificates(answer.certificates.encode(), paths)
        joined = Membership(answer.node_name, answer.facts, server)
        if not self.is_member or joined != self.member:
            membership.save(paths.membership, joined)
