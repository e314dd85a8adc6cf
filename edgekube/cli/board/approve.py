"""`edgekube board approve`: let boards in that wait for approval."""

import argparse
import time

from edgekube.api.edge import boards
from edgekube.api.edge.join_codes import ALPHABET, PIN_LENGTH, is_code, normalized, pin_proof
from edgekube.api.errors import NotFound
from edgekube.cli.board.applications import (
    REQUESTS,
    Application,
    NotWaiting,
    answer,
    choose,
    list_applications,
)
from edgekube.cli.cluster.token import authority_hash
from edgekube.cli.parsing import UsageError, node_name, timeout
from edgekube.cli.session import Session, open_server_session

SIGNING_SECONDS = 15.0
POLL_SECONDS = 0.25


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.add_argument("boards", nargs="+", metavar="CODE|NAME", help="as `edgekube board list` shows them")
    parser.add_argument("--code", default="", help="approve only if this is the board's code")
    parser.add_argument("--name", type=node_name, default="", help="the node that it becomes")
    parser.add_argument(
        "--replace",
        action="store_true",
        help="take the node of that name over, with labels and taints; the board that had it is refused from then on",
    )
    parser.add_argument("--pin", type=_pin, default="", help="what a board shows that sees several clusters")
    parser.add_argument(
        "--wait", type=timeout, default=0.0, metavar="DURATION", help="for the board to ask, e.g. 60s"
    )
    parser.epilog = (
        "Anybody on the LAN can claim any name and serial number. Compare the code with the one that the board "
        "shows: on its screen, in `edgekube status`, and in edgekube-join.txt on its boot partition."
    )


def run(options: argparse.Namespace) -> int:
    """Approve the requests, and wait for their certificates."""
    if len(options.boards) > 1 and (options.code or options.name or options.pin):
        raise UsageError("--code, --name and --pin are for one board at a time")
    with open_server_session(options) as session:
        for word in options.boards:
            application = _find(session, word, options)
            path = f"{REQUESTS}/{application.request}"
            if notes := _choices(session, application, options):
                version = application.tree["metadata"]["resourceVersion"]
                patch = {"metadata": {"resourceVersion": version, "annotations": notes}}
                application = Application(
                    session.client.send("PATCH", path, patch, content_type="application/merge-patch+json")
                )
            if not application.conditions:
                answer(
                    session, application, condition="Approved", message="Approved by edgekube board approve."
                )
            _wait_until_signed(session, path)
            print(f'board "{application.name}" approved (code {application.code})')
    return 0


def _pin(text: str) -> str:
    if text and (len(normalized(text)) != PIN_LENGTH or set(normalized(text)) - set(ALPHABET)):
        raise argparse.ArgumentTypeError("a PIN looks like ABCD-EFGH-JKLM, without 0, 1, I and O")
    return text


def _find(session: Session, word: str, options: argparse.Namespace) -> Application:
    deadline = time.monotonic() + options.wait
    # The PIN may follow an approval that had none, or a wrong one.
    allowed = {"Approved"} if options.pin else set()
    # What may be a code is one: a stranger may take it for its name while its board is not on the list.
    code = options.code or (word if is_code(word) else "")
    while True:
        waiting = [each for each in list_applications(session) if each.conditions.keys() <= allowed]
        try:
            return choose(_with_code(waiting, code) if code else waiting, word)
        except NotWaiting:
            if time.monotonic() >= deadline:
                raise
        time.sleep(1)


def _with_code(waiting: list[Application], code: str) -> list[Application]:
    found = [each for each in waiting if normalized(each.code) == normalized(code)]
    if not found:
        raise NotWaiting(f'no board with the code "{code}" waits for approval; see: edgekube board list')
    return found


def _choices(session: Session, application: Application, options: argparse.Namespace) -> dict[str, str]:
    """Return the annotations that tell signer and board what the approver chose; raises UsageError."""
    notes = {}
    if options.pin:
        notes[boards.PIN_PROOF_ANNOTATION] = pin_proof(options.pin, authority_hash(session))
    elif application.note(boards.NEEDS_PIN_ANNOTATION):
        raise UsageError(
            f"{application.name} sees several clusters on its LAN; tell it that this one is its own, with the PIN "
            f"that it shows: edgekube board approve {application.code} --pin PIN"
        )
    if application.conditions:
        return notes
    reason = application.note(boards.REASON_ANNOTATION)
    name = options.name or (
        application.asked_name if options.replace and reason == "NameTaken" else application.name
    )
    if name == application.name:
        return notes
    if reason == "KnownKey":
        raise UsageError(
            f"this board is the node {application.name}; to rename it, remove it and let it join anew"
        )
    holder = _key_of_node(session, name)
    if holder and not options.replace:
        raise UsageError(f"the name {name} belongs to another board; choose another --name, or add --replace")
    return notes | {boards.CHOSEN_NAME_ANNOTATION: name, boards.REPLACES_ANNOTATION: holder}


def _key_of_node(session: Session, name: str) -> str:
    try:
        meta = session.get(f"/api/v1/nodes/{name}")["metadata"]
    except NotFound:
        return ""
    return str(meta.get("annotations", {}).get(boards.KEY_ANNOTATION, ""))


def _wait_until_signed(session: Session, path: str) -> None:
    deadline = time.monotonic() + SIGNING_SECONDS
    while time.monotonic() < deadline:
        application = Application(session.get(path))
        if "Failed" in application.conditions:
            raise UsageError(f"{application.name} cannot join: {application.conditions['Failed']}")
        if application.tree["status"].get("certificate"):
            return
        time.sleep(POLL_SECONDS)
