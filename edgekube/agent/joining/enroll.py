"""A helper program that joins a node to a cluster, or finds the node's server again.

The agent runs it as `python -m edgekube.agent.joining.enroll`. It is a separate process because it needs
`cryptography` (19 MB), HTTPS and CoAP, and the agent needs none of them after it has joined.
"""

import argparse
import signal
import sys
import time
from pathlib import Path

from edgekube.agent.joining.enrollment import Enrollment, WaitingStatus
from edgekube.agent.joining.identity import Applicant
from edgekube.config.joining import status as join_status
from edgekube.config.joining.join_tokens import InvalidToken, JoinToken
from edgekube.config.local_api_credentials import create_credentials
from edgekube.config.options import AUTO
from edgekube.config.paths import AgentPaths
from edgekube.config.websocket import with_configured_url
from edgekube.host.board.system_files import SystemFiles
from edgekube.lib.errors import EdgekubeError

RETRY_SCHEDULE = ((5.0, 0.2), (30.0, 1.0), (600.0, 5.0), (3600.0, 15.0), (float("inf"), 60.0))
"""The retry schedule.

Each pair is (time waited so far is below this, delay before the next attempt), in seconds.
"""
OVERDUE_SECONDS = 20.0
"""The time after which a server that does not respond at its configured address may have moved."""


def enroll(options: argparse.Namespace) -> bool:
    """Send join requests until the node has joined.

    A node that has joined before makes only one attempt, unless its request is waiting for approval.

    Returns:
        True if the node has joined, or False if it gave up.

    Raises:
        EdgekubeError: The token, node name or key is invalid.
        OSError: The key or the credentials cannot be read or written.
    """
    paths = AgentPaths(options.data_dir)
    screen = options.root if options.screen else None
    if not options.await_token_file:
        _read_token(options.token_file)
    applicant = Applicant.load(
        paths, options.node_name, files=SystemFiles(options.root), replace_key=options.replace_key
    )
    urls = [url for url in dict.fromkeys(options.server) if url != AUTO]
    enrollment = Enrollment(applicant, urls, searches=AUTO in options.server)
    status = join_status.JoinStatus(paths, screen)
    started_at = time.monotonic()
    while True:
        try:
            # Read the token on every attempt, so that a new token takes effect without a restart.
            token = _read_token(options.token_file)
            waiting = enrollment.attempt(token, is_overdue=time.monotonic() - started_at > OVERDUE_SECONDS)
        except (InvalidToken, OSError) as error:
            waiting = WaitingStatus(str(error))
        if waiting is None:
            join_status.clear(paths, screen)
            if not applicant.is_member:
                # Create these now, while `cryptography` is already loaded.
                create_credentials(paths.local_credentials)
            return True
        text = with_configured_url(waiting.text, options.websocket_url)
        if applicant.is_member and not waiting.has_verified_response:
            # Being offline is normal, so it does not justify a write to the SD card.
            sys.stderr.write(f"join: {'; '.join(text.splitlines())}\n")
        else:
            status.show(text, waiting.codes)
        if applicant.is_member and not waiting.codes:
            return False
        time.sleep(next(pause for until, pause in RETRY_SCHEDULE if time.monotonic() - started_at < until))


def _read_token(file: Path | None) -> JoinToken | None:
    return None if file is None else JoinToken.read(file)


def main() -> int:
    """Join this node to a cluster, and return the process's exit code.

    The process waits indefinitely for the join request to be approved.
    """
    parser = argparse.ArgumentParser(prog="edgekube.agent.joining.enroll")
    parser.add_argument(
        "--server",
        action="append",
        default=[],
        help=f"a server URL, or {AUTO} to search the LAN (can be repeated)",
    )
    parser.add_argument("--websocket-url", default="", help="the URL to show for the forwarded port")
    parser.add_argument("--token-file", type=Path)
    parser.add_argument(
        "--await-token-file",
        action="store_true",
        help="wait until the file given by --token-file exists (the server writes it at startup)",
    )
    parser.add_argument(
        "--replace-key",
        action="store_true",
        help="request certificates for a new key from the server on this machine",
    )
    parser.add_argument("--node-name", required=True)
    parser.add_argument("--data-dir", type=Path, required=True)
    parser.add_argument(
        "--root", type=Path, default=Path("/"), help="the directory that contains /proc, /sys, /run and /boot"
    )
    parser.add_argument(
        "--screen",
        action="store_true",
        help="also show the join status on the login screen and the boot partition",
    )
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        return 0 if enroll(parser.parse_args()) else 1
    except (EdgekubeError, OSError) as error:
        sys.stderr.write(f"join: {error}\n")
        return 1


if __name__ == "__main__":
    sys.exit(main())
