"""Implement `edgekube node deny`, which rejects the join requests of waiting boards."""

import argparse

from edgekube.cli.node.join_requests import BOARD_HELP, list_applications, select_application, set_decision
from edgekube.cli.parsing import UsageError, describe
from edgekube.cli.session import Session


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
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


def run(session: Session, options: argparse.Namespace) -> None:
    """Deny the selected join requests."""
    if bool(options.boards) == options.all:
        raise UsageError("specify either the boards to deny or --all")
    waiting = [each for each in list_applications(session) if not each.conditions]
    for application in (
        waiting if options.all else [select_application(waiting, word) for word in options.boards]
    ):
        set_decision(session, application, condition="Denied", message="Denied by edgekube node deny.")
        print(f'board "{application.name}" denied (code {application.code})')
