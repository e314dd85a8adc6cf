"""`edgekube board list`: the cluster's boards, and those that wait for approval."""

import argparse
import sys
from typing import Any

from edgekube.api.edge import boards
from edgekube.api.edge.join_codes import printable
from edgekube.api.errors import Forbidden
from edgekube.cli.board.applications import Application, list_applications
from edgekube.cli.output import as_json, as_yaml, print_table
from edgekube.cli.session import open_server_session

BOARDS = "/apis/edgekube.io/v1/boards"
FORMATS = {"json": as_json, "yaml": as_yaml}


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.add_argument("-o", "--output", choices=tuple(FORMATS), help="default: tables")
    parser.add_argument("-l", "--selector", default="", help="only members with these labels")
    parser.add_argument("--waiting", action="store_true", help="only boards that wait for approval")


def run(options: argparse.Namespace) -> int:
    """Print members and applicants."""
    with open_server_session(options) as session:
        items = [] if options.waiting else session.get(BOARDS, labelSelector=options.selector)["items"]
        try:
            waiting = [_applicant(each) for each in list_applications(session) if not each.conditions]
        except Forbidden:
            if options.waiting:
                raise
            waiting = []
            print("You may not see boards that wait for approval.", file=sys.stderr)
    members = [_member(item) for item in items]
    if options.output:
        sys.stdout.write(FORMATS[options.output]({"members": members, "waiting": waiting}))
        return 0
    if members:
        _print(members, ("name", "status", "serial", "model", "address", "problems"))
    if waiting:
        print(("\n" if members else "") + "Waiting for approval:")
        _print(waiting, ("name", "code", "serial", "model", "address", "message"))
        pin = " [--pin PIN]" if any(each["needsPin"] for each in waiting) else ""
        print(f"\nIf a board shows the same code: edgekube board approve CODE{pin}")
    if not members and not waiting:
        print("No boards found.", file=sys.stderr)
    return 0


def _member(board: dict[str, Any]) -> dict[str, Any]:
    return {
        "name": board["metadata"]["name"],
        **{field: board.get(field, "") for field in ("status", "serial", "model", "address")},
        "problems": [each["type"] for each in board.get("problems", ()) if each["type"] != "Ready"],
    }


def _applicant(application: Application) -> dict[str, Any]:
    return {
        "name": application.name,
        "askedName": application.asked_name,
        "request": application.request,
        "code": application.code,
        "serial": application.note(boards.SERIAL_ANNOTATION),
        "model": application.note(boards.MODEL_ANNOTATION),
        "address": application.note(boards.ADDRESS_ANNOTATION),
        "reason": application.note(boards.REASON_ANNOTATION),
        "message": application.note(boards.MESSAGE_ANNOTATION),
        "needsPin": bool(application.note(boards.NEEDS_PIN_ANNOTATION)),
    }


def _print(rows: list[dict[str, Any]], fields: tuple[str, ...]) -> None:
    print_table(
        [field.upper() for field in fields], [[_cell(row[field]) for field in fields] for row in rows]
    )


def _cell(value: str | list[str]) -> str:
    return printable(value if isinstance(value, str) else ",".join(value), 500) or "<none>"
