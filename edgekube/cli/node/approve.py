"""Implement `edgekube node approve` and `deny`, which decide whether waiting boards join the cluster."""

import argparse

from edgekube.api.edge import board_annotations
from edgekube.api.edge.join_codes import ALPHABET, PIN_LENGTH, is_code, normalized, pin_proof
from edgekube.cli.node.join_requests import (
    REQUESTS,
    Application,
    NotWaiting,
    list_applications,
    select_application,
    set_decision,
)
from edgekube.cli.node.stranded_volumes import find_stranded, stranded_table
from edgekube.cli.parsing import UsageError, add_duration, argument_type, describe
from edgekube.cli.progress import Progress, poll
from edgekube.cli.session import Session
from edgekube.cli.token import authority_hash, key_of_node
from edgekube.config.values import node_name

SIGNING_TIMEOUT_SECONDS = 15.0
POLL_SECONDS = 0.25
BOARD_HELP = "the name or the verification code of a waiting board. `edgekube node list` shows both"


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        A board waits for approval if it has no valid join token, or if its name or serial number belongs to
        another node. The name of a removed node is reused only if you specify it.

        Any host on the LAN can claim any name and serial number. Compare the code with the one that the
        board shows on its screen, in `edgekube status`, and in `edgekube-join.txt` on its boot partition.
        """,
        examples="""
        # Admit the board that shows this code
        edgekube node approve 7AYU-7XXK

        # Admit it under another name
        edgekube node approve 7AYU-7XXK --name attic

        # Let it replace the dead board of the node pi2
        edgekube node approve 7AYU-7XXK --name pi2 --replace
        """,
    )
    parser.add_argument("boards", nargs="+", metavar="CODE|NAME", help=BOARD_HELP)
    parser.add_argument(
        "--code",
        default="",
        help=(
            "approve the board only if its verification code, as shown by `edgekube node list`, matches "
            "this value (default: any code)"
        ),
    )
    parser.add_argument(
        "--name",
        type=argument_type(node_name),
        default="",
        help="the node name to give to the board (default: the name in `edgekube node list`)",
    )
    parser.add_argument(
        "--replace",
        action="store_true",
        help=(
            "let this board take over the node that --name or NAME specifies, including its labels and "
            "taints. The node's previous board can no longer connect"
        ),
    )
    parser.add_argument(
        "--pin",
        type=_pin,
        default="",
        help="the PIN that a board shows when it finds several clusters on its LAN (default: none)",
    )
    add_duration(
        parser,
        "--wait",
        default=0.0,
        text="how long to wait for the board's join request (default: do not wait)",
    )


def run(session: Session, options: argparse.Namespace) -> None:
    """Approve the join requests and wait until their certificates are issued."""
    if len(options.boards) > 1 and (options.code or options.name or options.pin):
        raise UsageError("--code, --name and --pin can be used with only one board at a time")
    for word in options.boards:
        with Progress(f"Waiting for the join request of {word}"):
            application = _find(session, word, options)
        name = _node_name(application, word, options)
        path = f"{REQUESTS}/{application.request}"
        if annotations := _approval_annotations(session, application, name=name, options=options):
            version = application.tree["metadata"]["resourceVersion"]
            patch = {"metadata": {"resourceVersion": version, "annotations": annotations}}
            application = Application(session.patch(path, patch))
        if not application.conditions:
            set_decision(
                session, application, condition="Approved", message="Approved by edgekube node approve."
            )
        _wait_until_signed(session, path, name=application.name)
        print(f'board "{application.name}" approved (code {application.code})')
        if annotations.get(board_annotations.REPLACES_ANNOTATION):
            _print_volumes(session, name)


def _print_volumes(session: Session, name: str) -> None:
    if stranded := find_stranded(session, (name,)):
        print(f"\n{stranded_table(stranded)}")
        print(
            "The data of these volumes is on the previous board's disk. If the new board does not have that "
            "disk, recover them as `edgekube volume list` suggests."
        )


def _pin(text: str) -> str:
    if text and (len(normalized(text)) != PIN_LENGTH or set(normalized(text)) - set(ALPHABET)):
        raise argparse.ArgumentTypeError(
            "the PIN is invalid: a PIN has the form ABCD-EFGH-JKLM and never contains 0, 1, I or O"
        )
    return text


def _find(session: Session, word: str, options: argparse.Namespace) -> Application:
    """Return the join request whose verification code or node name is `word`.

    Wait up to `--wait` for the request to appear.
    """
    # A PIN can be supplied after an approval that had no PIN or a wrong one.
    allowed = {"Approved"} if options.pin else set()
    # Treat anything that looks like a code as a code. An attacker could use it as a name before the real
    # board appears in the list.
    code = options.code or (word if is_code(word) else "")
    for attempt in poll(options.wait, interval=1):
        with attempt:
            waiting = [each for each in list_applications(session) if each.conditions.keys() <= allowed]
            try:
                return select_application(_with_code(waiting, code) if code else waiting, word)
            except NotWaiting as error:
                absence = error
    raise absence


def _with_code(waiting: list[Application], code: str) -> list[Application]:
    found = [each for each in waiting if normalized(each.code) == normalized(code)]
    if not found:
        raise NotWaiting(f'no board with the code "{code}" is waiting for approval. See: edgekube node list')
    return found


def _node_name(application: Application, word: str, options: argparse.Namespace) -> str:
    """Return the node name that a board gets. With `--replace`, this is a name that the user has typed.

    A board chooses the name and the serial number in its request, so these must not select a node to replace.

    Raises:
        UsageError: The user must specify the name.
    """
    reason = application.annotation(board_annotations.REASON_ANNOTATION)
    if reason == "KnownKey" and not options.name and word != application.name and not is_code(word):
        raise UsageError(
            f"{word} was not approved, because it has the key of the node {application.name}. If it is that "
            f"node's board, run: edgekube node approve {application.code} --name {application.name}"
        )
    if options.name or reason not in {"NameTaken", "NewCard", "NameReserved"}:
        return str(options.name or application.name)
    if (
        (options.replace or reason == "NameReserved")
        and word == application.requested_name
        and not is_code(word)
    ):
        return word
    if options.replace:
        raise UsageError("--replace needs the name of the node to replace. Add --name NODE")
    if reason == "NewCard" and not application.conditions:
        message = application.annotation(board_annotations.MESSAGE_ANNOTATION)
        raise UsageError(f"{word} was not approved: {message}. To create a new node instead, use --name NEW")
    return application.name


def _approval_annotations(
    session: Session, application: Application, *, name: str, options: argparse.Namespace
) -> dict[str, str]:
    """Return the annotations that record the administrator's options on a join request.

    The certificate signer and the joining board read these annotations.

    Raises:
        UsageError: A required PIN is missing, or the board cannot have the requested name.
    """
    annotations = {}
    if options.pin:
        annotations[board_annotations.PIN_PROOF_ANNOTATION] = pin_proof(options.pin, authority_hash(session))
    elif application.annotation(board_annotations.NEEDS_PIN_ANNOTATION):
        raise UsageError(
            f"{application.name} found several clusters on its LAN. To confirm that it should "
            "join this one, pass the PIN that it shows: edgekube node approve "
            f"{application.code} --pin PIN"
        )
    reason = application.annotation(board_annotations.REASON_ANNOTATION)
    has_conflict = reason in {"NameTaken", "NewCard", "NameReserved"} and not application.conditions
    if name == application.name and not (has_conflict and (options.replace or options.name)):
        return annotations
    if application.conditions:
        raise UsageError(
            f"this board is already approved as {application.name}, so --name and --replace come too late. "
            f"Omit them, or run `edgekube node remove {application.name}` and approve it again"
        )
    if reason == "KnownKey":
        raise UsageError(
            f"cannot name this board {name}, because it has already joined as the node {application.name}. "
            "To rename it, remove it and let it join again"
        )
    holder = key_of_node(session, name)
    if holder and not options.replace:
        raise UsageError(
            f"the name {name} belongs to another board. Choose another --name, or add --replace to "
            "take over that board's node"
        )
    return annotations | {
        board_annotations.CHOSEN_NAME_ANNOTATION: name,
        board_annotations.REPLACES_ANNOTATION: holder,
    }


def _wait_until_signed(session: Session, path: str, *, name: str) -> None:
    for attempt in poll(
        SIGNING_TIMEOUT_SECONDS, interval=POLL_SECONDS, note=f"The approval of {name} is recorded."
    ):
        with attempt:
            application = Application(session.get(path))
            if "Failed" in application.conditions:
                raise UsageError(f"{application.name} cannot join: {application.conditions['Failed']}")
            if application.tree["status"].get("certificate"):
                return
    raise UsageError(
        f"the approval of {name} is recorded, but the server has not issued its certificates within "
        f"{SIGNING_TIMEOUT_SECONDS:.0f} seconds. Check the server with: edgekube status"
    )


def add_deny(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `edgekube node deny` to `parser`."""
    describe(
        parser,
        """
        A denied board does not appear in `edgekube node list` for 30 days, or until you delete its join
        request with `edgekube delete csr`.
        """,
        examples="""
        # Reject one board
        edgekube node deny 7AYU-7XXK

        # Reject all waiting boards
        edgekube node deny --all
        """,
    )
    parser.add_argument("boards", nargs="*", metavar="CODE|NAME", help=BOARD_HELP)
    parser.add_argument("--all", action="store_true", help="deny all boards that are waiting for approval")


def run_deny(session: Session, options: argparse.Namespace) -> None:
    """Deny the selected join requests."""
    if bool(options.boards) == options.all:
        raise UsageError("specify either the boards to deny or --all")
    waiting = [each for each in list_applications(session) if not each.conditions]
    for application in (
        waiting if options.all else [select_application(waiting, word) for word in options.boards]
    ):
        set_decision(session, application, condition="Denied", message="Denied by edgekube node deny.")
        print(f'board "{application.name}" denied (code {application.code})')
