"""Implement `edgekube node list`, which shows joined boards and boards awaiting approval."""

import argparse
import sys
from typing import Any

from edgekube.api.edge import board_annotations
from edgekube.api.edge.join_codes import printable
from edgekube.api.errors import Forbidden
from edgekube.cli.node.join_requests import Application, list_applications
from edgekube.cli.node.stranded_volumes import find_stranded
from edgekube.cli.output import as_json, as_yaml, print_table
from edgekube.cli.parsing import describe
from edgekube.cli.session import open_server_session

BOARDS = "/apis/edgekube.io/v1/boards"
FORMATS = {"json": as_json, "yaml": as_yaml}


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The first table shows the boards that have joined, with their problems. The second shows the waiting
        boards, with the verification codes for `edgekube node approve`.

        The JSON and YAML formats also list the volumes whose data is on each board.
        """,
        examples="""
        # List all boards
        edgekube node list

        # List the waiting boards for a script
        edgekube node list --waiting -o json
        """,
    )
    parser.add_argument("-o", "--output", choices=tuple(FORMATS), help="the output format (default: tables)")
    parser.add_argument(
        "-l",
        "--selector",
        default="",
        help="filter the joined boards by this label selector (default: all boards)",
    )
    parser.add_argument(
        "--waiting", action="store_true", help="show only boards that are waiting for approval"
    )


def run(options: argparse.Namespace) -> int:
    """Print the boards that have joined and the boards that are waiting for approval."""
    with open_server_session(options) as session:
        items = [] if options.waiting else session.get(BOARDS, labelSelector=options.selector)["items"]
        try:
            waiting = [
                _waiting_board_entry(each) for each in list_applications(session) if not each.conditions
            ]
        except Forbidden:
            if options.waiting:
                raise
            waiting = []
            print(
                "You do not have permission to list the boards that are waiting for approval.",
                file=sys.stderr,
            )
        joined = [_joined_board_entry(item) for item in items]
        if options.output and joined:
            by_name = {each["name"]: each for each in joined}
            for volume in find_stranded(session, by_name):
                by_name[volume.node]["volumes"].append(volume.name)
    if options.output:
        sys.stdout.write(FORMATS[options.output]({"members": joined, "waiting": waiting}))
        return 0
    if joined:
        _print(joined, ("name", "status", "serial", "model", "address", "problems"))
    if waiting:
        print(("\n" if joined else "") + "Waiting for approval:")
        _print(waiting, ("name", "code", "serial", "model", "address", "message"))
        pin = " [--pin PIN]" if any(each["needsPin"] for each in waiting) else ""
        print(
            "\nCheck that the board shows the same code as this table, then run: edgekube node "
            f"approve CODE{pin}"
        )
        if any(each["reason"] in {"NameTaken", "NewCard"} for each in waiting):
            print("If the board replaces an existing node, add: --name NODE --replace")
    if not joined and not waiting:
        print("No boards found.", file=sys.stderr)
    return 0


def _joined_board_entry(board: dict[str, Any]) -> dict[str, Any]:
    return {
        "name": board["metadata"]["name"],
        **{field: board.get(field, "") for field in ("status", "serial", "model", "address")},
        "problems": [each["reason"] for each in board.get("problems", ())],
        "volumes": [],
    }


def _waiting_board_entry(application: Application) -> dict[str, Any]:
    return {
        "name": application.name,
        "askedName": application.requested_name,
        "request": application.request,
        "code": application.code,
        "serial": application.annotation(board_annotations.SERIAL_ANNOTATION),
        "model": application.annotation(board_annotations.MODEL_ANNOTATION),
        "address": application.annotation(board_annotations.ADDRESS_ANNOTATION),
        "reason": application.annotation(board_annotations.REASON_ANNOTATION),
        "message": application.annotation(board_annotations.MESSAGE_ANNOTATION),
        "needsPin": bool(application.annotation(board_annotations.NEEDS_PIN_ANNOTATION)),
    }


def _print(rows: list[dict[str, Any]], fields: tuple[str, ...]) -> None:
    print_table(
        [field.upper() for field in fields], [[_cell(row[field]) for field in fields] for row in rows]
    )


def _cell(value: str | list[str]) -> str:
    return printable(value if isinstance(value, str) else ",".join(value), 500) or "<none>"
