"""Read, approve and deny the requests of boards that want to join the cluster.

The `node list`, `node approve` and `node deny` commands share this module.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from edgekube.api.edge import board_annotations
from edgekube.api.edge.join_codes import normalized, printable
from edgekube.cli.names import parse_name
from edgekube.cli.parsing import UsageError
from edgekube.cli.session import Session

REQUESTS = "/apis/certificates.k8s.io/v1/certificatesigningrequests"


class NotWaiting(UsageError):
    """No board with the given name or code is waiting for approval."""


@dataclass(frozen=True, slots=True)
class Application:
    """A board's join request, stored as a CertificateSigningRequest that the server created."""

    tree: Mapping[str, Any]

    def annotation(self, annotation: str) -> str:
        """Return the value of an annotation, sanitized for printing on a terminal."""
        return printable(self.tree["metadata"].get("annotations", {}).get(annotation, ""), 500)

    @property
    def request(self) -> str:
        """The name of the CertificateSigningRequest."""
        return str(self.tree["metadata"]["name"])

    @property
    def requested_name(self) -> str:
        """The node name that the board requested."""
        return self.request.removeprefix("board-").rpartition("-")[0]

    @property
    def name(self) -> str:
        """The node name that the board gets when it is approved."""
        return self.annotation(board_annotations.CHOSEN_NAME_ANNOTATION) or self.annotation(
            board_annotations.NAME_ANNOTATION
        )

    @property
    def code(self) -> str:
        """The short verification code that the user compares with the code on the joining board."""
        return self.annotation(board_annotations.CODE_ANNOTATION)

    @property
    def conditions(self) -> Mapping[str, str]:
        """The message of each Approved, Denied or Failed condition, by condition type.

        The mapping is empty while the join request is pending.
        """
        found = self.tree.get("status", {}).get("conditions") or ()
        return {each["type"]: each.get("message", "") for each in found}


def list_applications(session: Session) -> list[Application]:
    """Return the join requests that required manual approval, sorted by node name."""
    items = session.get(REQUESTS, fieldSelector=f"spec.signerName={board_annotations.SIGNER}")["items"]
    found = [
        Application(item) for item in items if item["spec"].get("username") == board_annotations.JOIN_USER
    ]
    return sorted(
        (each for each in found if each.annotation(board_annotations.REASON_ANNOTATION)),
        key=lambda each: each.name,
    )


def select_application(applications: Sequence[Application], word: str) -> Application:
    """Return the join request whose verification code or node name is `word`.

    Raises:
        NotWaiting: No request matches.
        UsageError: Several requests match.
    """
    with suppress(UsageError):  # A code can contain spaces.
        parsed = parse_name(word, ("node", "board", "csr", "certificatesigningrequest"))
        word = parsed.name if parsed.kind else word
    # Match codes first, because an attacker could use another board's code as its name.
    found = [each for each in applications if normalized(each.code) == normalized(word)] or [
        each for each in applications if word and word in {each.name, each.requested_name, each.request}
    ]
    if not found:
        raise NotWaiting(
            f'no board with the name or code "{word}" is waiting for approval. See: edgekube node list'
        )
    if len(found) > 1:
        codes = ", ".join(each.code for each in found)
        raise UsageError(
            f'{len(found)} waiting boards are named "{word}". Select one by the code that the '
            f"board shows: {codes}"
        )
    return found[0]


def set_decision(session: Session, application: Application, *, condition: str, message: str) -> None:
    """Approve or deny a join request.

    Args:
        session: The API session.
        application: The join request.
        condition: "Approved" or "Denied".
        message: The message of the new condition.

    Raises:
        Conflict: The request has changed since it was read.
    """
    added = {"type": condition, "status": "True", "reason": f"Board{condition}", "message": message}
    body = {**application.tree, "status": {"conditions": [added]}}
    session.client.send("PUT", f"{REQUESTS}/{application.request}/approval", body)
