"""
Join a cluster, or find it again: `python -m edgekube.joining.node.enroll`, run by the agent.

A process of its own because it needs `cryptography` (19 MB), HTTPS and CoAP, which a member's agent does not.
"""

import argparse
import signal
import sys
import time
from pathlib import Path

from edgekube.board.system_files import SystemFiles
from edgekube.config.options import AUTO
from edgekube.config.paths import AgentPaths
from edgekube.joining import status as join_status
from edgekube.joining.node.applicant import Applicant
from edgekube.joining.node.enrollment import Enrollment, WaitingStatus
from edgekube.lib.errors import EdgekubeError
from edgekube.security.join_tokens import InvalidToken, JoinToken
from edgekube.security.local_api_credentials import create_credentials

PAUSES = ((5.0, 0.2), (30.0, 1.0), (600.0, 5.0), (3600.0, 15.0), (float("inf"), 60.0))
"""Seconds between two attempts, by how long the board has waited."""


def enroll(options: argparse.Namespace) -> bool:
    """Ask until the board has joined; a member gives up unless it waits for approval. Raises EdgekubeError, OSError."""
    paths = AgentPaths(options.data_dir)
    screen = options.root if options.screen else None
    if not options.await_token_file:
        _read_token(options.token_file)
    applicant = Applicant.load(paths, options.node_name, files=SystemFiles(options.root))
    urls = [url for url in dict.fromkeys(options.server) if url != AUTO]
    enrollment = Enrollment(applicant, urls, searches=AUTO in options.server)
    status = join_status.JoinStatus(paths, screen)
    begun = time.monotonic()
    while True:
        try:
            # Read each time: a new token counts without a restart.
            waiting = enrollment.attempt(_read_token(options.token_file))
        except (InvalidToken, OSError) as error:
            waiting = WaitingStatus(str(error))
        if waiting is None:
            join_status.clear(paths, screen)
            if not applicant.is_member:
                # Here the library is loaded anyway.
                create_credentials(paths.local_credentials)
            return True
        if applicant.is_member and not waiting.is_answered:
            # Being offline is normal, and not worth a write to the card.
            sys.stderr.write(f"join: {'; '.join(waiting.text.splitlines())}\n")
        else:
            status.show(waiting.text, waiting.codes)
        if applicant.is_member and not waiting.codes:
            return False
        time.sleep(next(pause for until, pause in PAUSES if time.monotonic() - begun < until))


def _read_token(file: Path | None) -> JoinToken | None:
    return None if file is None else JoinToken.read(file)


def main() -> int:
    """Join, waiting for server and approval as long as it takes."""
    parser = argparse.ArgumentParser(prog="edgekube.joining.node.enroll")
    parser.add_argument("--server", action="append", default=[], help=f"a URL or {AUTO}; may be repeated")
    parser.add_argument("--token-file", type=Path)
    parser.add_argument(
        "--await-token-file", action="store_true", help="a server that starts now will write it"
    )
    parser.add_argument("--node-name", required=True)
    parser.add_argument("--data-dir", type=Path, required=True)
    parser.add_argument("--root", type=Path, default=Path("/"), help="where /proc, /sys, /run and /boot are")
    parser.add_argument(
        "--screen", action="store_true", help="show the status on screen and boot partition, too"
    )
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        return 0 if enroll(parser.parse_args()) else 1
    except (EdgekubeError, OSError) as error:
        sys.stderr.write(f"join: {error}\n")
        return 1


if __name__ == "__main__":
    sys.exit(main())
