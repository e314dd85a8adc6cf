"""The board that asks to join: its key and request, and what it saves when it is admitted."""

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
    """No certificate request can be made of the name or the key."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Applicant:
    """A board's key (PEM) and certificate request; `member` is what its card joined as before, if anything."""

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
        """Read the key, or make one; raises InvalidApplicant, OSError."""
        if len(name) > MAX_NAME_LENGTH:
            raise InvalidApplicant(
                f"--node-name {name}: at most {MAX_NAME_LENGTH} characters fit in a certificate"
            )
        serial = serial_number(files)
        key_file = paths.key
        if not key_file.exists() or membership.is_copied(paths, serial):
            # One for each board that the card, or a copy of it, is put into. The old key stays until this one
            # is admitted, so that the card still works in the board it came from.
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
        """Whether it has joined with this key, and only looks for its server or for new certificates."""
        return self.member is not None and self.key_file == self.paths.key

    def save(self, answer: JoinAnswer, authority: bytes, *, server: str) -> None:
        """Write what the server at that URL answered; the membership last, since it says that all is there."""
        paths = self.paths
        if not self.is_member:
            paths.membership.unlink(missing_ok=True)
            if paths.api_authority.exists() and paths.api_authority.read_bytes() != authority:
                # The pods of the previous cluster must not start again.
                shutil.rmtree(paths.desired_state, ignore_errors=True)
            write_atomic(paths.api_authority, authority, mode=0o644)
            write_atomic(paths.broker_authority, answer.broker_authority.encode(), mode=0o644)
        if self.key_file != paths.key:
            # The pods on a copied card are another board's, and must not start before the server is heard.
            shutil.rmtree(paths.desired_state, ignore_errors=True)
            write_atomic(paths.key, self.key)
            write_atomic(paths.key_serial, self.serial.encode())
            self.key_file.unlink()
        if answer.certificates:
            save_certificates(answer.certificates.encode(), paths)
        joined = Membership(answer.node_name, answer.facts, server)
        if not self.is_member or joined != self.member:
            membership.save(paths.membership, joined)
