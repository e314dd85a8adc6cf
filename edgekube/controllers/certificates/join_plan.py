"""Which Node a board that asks to join becomes: its identity is its key and serial number, never its name. Pure."""

import re
from collections.abc import Iterable
from dataclasses import dataclass

from edgekube.api.edge.boards import KEY_ANNOTATION, SERIAL_ANNOTATION
from edgekube.api.types import core_v1
from edgekube.controllers.certificates import signers

KNOWN_KEY = "KnownKey"
NEW_CARD = "NewCard"
NAME_TAKEN = "NameTaken"
SUFFIX_LENGTH = 8
MAX_NAME_LENGTH = 64 - len(signers.NODE)
"""A certificate's common name has at most 64 characters (RFC 5280, ub-common-name)."""


@dataclass(frozen=True, slots=True)
class JoinDecision:
    """The Node that a board becomes if it is approved; `reason` is "" for a new board with a free name."""

    node: str
    reason: str = ""
    message: str = ""
    replaces: str = ""
    """Key of the board that loses the Node."""

    @property
    def needs_person(self) -> bool:
        """Whether a join token is not enough."""
        return self.reason in {NEW_CARD, NAME_TAKEN}


def decide(asked: signers.CertificateRequestInfo, nodes: Iterable[core_v1.Node]) -> JoinDecision:
    """Return what becomes of a request, given all Nodes."""
    name = asked.name.removeprefix(signers.NODE)
    known = {node.metadata.name: node.metadata.annotations for node in nodes}
    for other, notes in known.items():
        if notes.get(KEY_ANNOTATION) == asked.key:
            message = (
                f"has the key of node {other} and no valid certificate, as after a long time switched off"
            )
            return JoinDecision(other, KNOWN_KEY, message)
    same = [
        other
        for other, notes in known.items()
        if asked.serial and notes.get(SERIAL_ANNOTATION) == asked.serial
    ]
    if same:
        other = name if name in same else min(same)
        message = f"has the serial number of node {other} and a new key, as after a new card; it takes that node over"
        return JoinDecision(other, NEW_CARD, message, known[other].get(KEY_ANNOTATION, ""))
    if known.get(name, {}).get(KEY_ANNOTATION):
        other = distinct_name(asked)
        message = (
            f"the name {name} belongs to another board; approve it as {other}, with --name NEW, "
            f"or with --replace to take {name} over"
        )
        return JoinDecision(other, NAME_TAKEN, message)
    return JoinDecision(name)


def distinct_name(asked: signers.CertificateRequestInfo) -> str:
    """Return the name that a board asked for, with the end of its serial number, or else of its key."""
    suffix = (re.sub(r"[^a-z0-9]", "", asked.serial.lower()) or asked.key)[-SUFFIX_LENGTH:]
    stem = asked.name.removeprefix(signers.NODE)[: MAX_NAME_LENGTH - SUFFIX_LENGTH - 1]
    return f"{stem.rstrip('.-')}-{suffix}"
