"""`edgekube board deny`: refuse boards that wait for approval."""

import argparse

from edgekube.cli.board.applications import answer, choose, list_applications
from edgekube.cli.parsing import UsageError
from edgekube.cli.session import open_server_session


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.add_argument("boards", nargs="*", metavar="CODE|NAME", help="as `edgekube board list` shows them")
    parser.add_argument("--all", action="store_true", help="every board that waits")
    parser.epilog = (
        "A denied board stays off the list for 30 days, or until `edgekube delete csr` of its request."
    )


def run(options: argparse.Namespace) -> int:
    """Deny the requests."""
    if bool(options.boards) == options.all:
        raise UsageError("name the boards, or give --all")
    with open_server_session(options) as session:
        waiting = [each for each in list_applications(session) if not each.conditions]
        for application in waiting if options.all else [choose(waiting, word) for word in options.boards]:
            answer(session, application, condition="Denied", message="Denied by edgekube board deny.")
            print(f'board "{application.name}" denied (code {application.code})')
    return 0
