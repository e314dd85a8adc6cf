"""Decides which Node object represents a machine that requests to join the cluster.

A machine is identified by its key. It can claim any name and serial number, so neither gives it the Node of
another machine. Only an administrator who names that Node can do so. The functions in this module do no I/O.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass

from edgekube.api.edge.board_annotations import KEY_ANNOTATION, SERIAL_ANNOTATION
from edgekube.api.types import core_v1
from edgekube.lib.formats.certificate_request import CertificateRequestInfo
from edgekube.server.controllers.certificates import signers

KNOWN_KEY = "KnownKey"
NEW_CARD = "NewCard"
NAME_TAKEN = "NameTaken"
NAME_RESERVED = "NameReserved"
SUFFIX_LENGTH = 8
MAX_NAME_LENGTH = 64 - len(signers.NODE)
"""The longest allowed node name.

A certificate's common name has at most 64 characters (RFC 5280, ub-common-name).
"""


@dataclass(frozen=True, slots=True)
class JoinDecision:
    """The name of the Node that a joining machine gets if its join request is approved.

    `reason` explains how the join request relates to an existing Node. It is "" for a new machine whose
    requested name is not in use.
    """

    node: str
    reason: str = ""
    message: str = ""
    replaces: str = ""
    """The key fingerprint of the board that an administrator chose to replace, or "" if there is none."""
    existing_node: str = ""
    """The Node of another key that has the machine's name or serial number, or "" if there is none."""

    @property
    def needs_manual_approval(self) -> bool:
        """Whether an administrator must approve a node's join request despite a valid join token."""
        return self.reason in {NEW_CARD, NAME_TAKEN, NAME_RESERVED}


def decide(
    info: CertificateRequestInfo, nodes: Iterable[core_v1.Node], *, is_reserved: bool = False
) -> JoinDecision:
    """Decide which Node object represents a machine that requests to join the cluster.

    Args:
        info: The content of the machine's certificate request.
        nodes: All existing Nodes.
        is_reserved: Whether the requested name has belonged to a node, and was not assigned to this machine.
    """
    name = info.name.removeprefix(signers.NODE)
    known = {node.metadata.name: node.metadata.annotations for node in nodes}
    for other, annotations in known.items():
        if annotations.get(KEY_ANNOTATION) == info.key:
            message = (
                f"has the key of node {other} but no valid certificate, which can happen if the "
                "board was powered off for a long time"
            )
            return JoinDecision(other, KNOWN_KEY, message)
    same_serial = [
        other
        for other, annotations in known.items()
        if info.serial and annotations.get(SERIAL_ANNOTATION) == info.serial
    ]
    is_name_taken = bool(known.get(name, {}).get(KEY_ANNOTATION))
    if same_serial:
        other = name if name in same_serial else min(same_serial)
        message = (
            f"reports the serial number of the node {other} but has a new key, for example because of a new "
            f"SD card. To replace that node, approve the board with --name {other} --replace"
        )
        return JoinDecision(
            distinct_name(info) if is_name_taken or is_reserved else name,
            NEW_CARD,
            message,
            existing_node=other,
        )
    if is_name_taken:
        other = distinct_name(info)
        message = (
            f"the name {name} belongs to another board. Approve the new board as {other}, choose "
            f"a name with --name NEW, or replace the other board with --name {name} --replace"
        )
        return JoinDecision(other, NAME_TAKEN, message, existing_node=name)
    if is_reserved:
        return JoinDecision(distinct_name(info), NAME_RESERVED, reserved_message(name), existing_node=name)
    return JoinDecision(name)


def reserved_message(name: str) -> str:
    """Explain why a joining machine does not get the name of a removed node."""
    return (
        f"the name {name} belonged to a removed node. To reuse it, approve the board with --name {name}, or "
        f"give it a new token from `edgekube token add --node-name {name}`"
    )


def distinct_name(info: CertificateRequestInfo) -> str:
    """Return a joining node's requested name with a suffix that distinguishes it from other machines.

    The suffix is derived from the machine's serial number or public key.
    """
    suffix = (re.sub(r"[^a-z0-9]", "", info.serial.lower()) or info.key)[-SUFFIX_LENGTH:]
    stem = info.name.removeprefix(signers.NODE)[: MAX_NAME_LENGTH - SUFFIX_LENGTH - 1]
    return f"{stem.rstrip('.-')}-{suffix}"
