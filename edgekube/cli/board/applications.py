"""Boards' requests to join, as `list`, `approve` and `deny` read and answer them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from edgekube.api.edge import boards
from edgekube.api.edge.join_codes import normalized, printable
from edgekube.cli.parsing import UsageError
from edgekube.cli.session import Session

REQUESTS = "/apis/certificates.k8s.io/v1/certificatesigningrequests"


class NotWaiting(UsageError):
    """No such board waits for approval."""


@dataclass(frozen=True, slots=True)
class Application:
    """A CertificateSigningRequest that the server made for a board."""

    tree: Mapping[str, Any]

    def note(self, annotation: str) -> str:
        """Return an annotation, safe for a terminal."""
        return printable(self.tree["metadata"].get("annotations", {}).get(annotation, ""), 500)

    @property
    def request(self) -> str:
        """The object's name."""
        return str(self.tree["metadata"]["name"])

    @property
    def asked_name(self) -> str:
        """What the board calls itself."""
        return self.request.removeprefix("board-").rpartition("-")[0]

    @property
    def name(self) -> str:
        """The Node that it becomes."""
        return self.note(boards.CHOSEN_NAME_ANNOTATION) or self.note(boards.NAME_ANNOTATION)

    @property
    def code(self) -> str:
        """The short code."""
        return self.note(boards.CODE_ANNOTATION)

    @property
    def conditions(self) -> Mapping[str, str]:
        """Messages of Approved, Denied and Failed; empty while it waits."""
        found = self.tree.get("status", {}).get("conditions") or ()
        return {each["type"]: each.get("message", "") for each in found}


def list_applications(session: Session) -> list[Application]:
    """Return the requests that had to wait for a person, by name."""
    items = session.get(REQUESTS, fieldSelector=f"spec.signerName={boards.SIGNER}")["items"]
    found = [Application(item) for item in items if item["spec"].get("username") == boards.JOIN_USER]
    return sorted((each for each in found if each.note(boards.REASON_ANNOTATION)), key=lambda each: each.name)


def choose(applications: Sequence[Application], word: str) -> Application:
    """Return the one application with that code or name; raises NotWaiting, UsageError."""
    # Codes first: a stranger may take another board's code for its name.
    found = [each for each in applications if normalized(each.code) == normalized(word)] or [
        each for each in applications if word and word in {each.name, each.asked_name, each.request}
    ]
    if not found:
        raise NotWaiting(
            f'no board with the name or code "{word}" waits for approval; see: edgekube board list'
        )
    if len(found) > 1:
        codes = ", ".join(each.code for each in found)
        raise UsageError(f'{len(found)} boards wait as "{word}"; name one by the code that it shows: {codes}')
    return found[0]


def answer(session: Session, application: Application, *, condition: str, message: str) -> None:
    """Add the condition Approved or Denied; raises Conflict if the request has changed since it was read."""
    added = {"type": condition, "status": "True", "reason": f"Board{condition}", "message": message}
    body = {**application.tree, "status": {"conditions": [added]}}
    session.client.send("PUT", f"{REQUESTS}/{application.request}/approval", body)
