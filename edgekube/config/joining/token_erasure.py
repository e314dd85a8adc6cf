"""Erase the secret of the installed join token once the machine has joined its cluster.

Otherwise, a thief could use the token on a stolen SD card to join more machines. The file keeps the short
form of the token, which is only the hash of the cluster's CA. The arguments of the services therefore stay
the same, and a node that later loses its credentials can still verify its server.
"""

import logging
import os
from pathlib import Path

from edgekube.config import membership, paths
from edgekube.config.joining.join_tokens import InvalidToken, JoinToken
from edgekube.lib.filesystem.checked import DamagedFile, read_checked_mirror
from edgekube.lib.filesystem.files import erase

log = logging.getLogger(__name__)


def has_joined(agent: paths.AgentPaths, serial: str) -> bool:
    """Return whether a node has its membership and its own key, so that it needs no join token.

    Args:
        agent: The paths of the agent's files.
        serial: The serial number of the board, or "" if it is unknown.
    """
    try:
        membership.load(agent.membership)
        read_checked_mirror(agent.key)
    except (membership.NotJoined, FileNotFoundError, DamagedFile):
        return False
    return not membership.is_copied(agent, serial)


def erase_secret(file: Path | None) -> None:
    """Erase the secret in `file`, if it is the copy of a token that `edgekube install` has made.

    Other files belong to the user or to a server, and other machines may still need them. A failure is only
    logged, because the next start repeats the erasure.
    """
    if file != paths.INSTALLED_TOKEN:
        return
    try:
        _overwrite(file, f"{JoinToken.read(file).without_secret()}\n".encode())
        # A power cut during `edgekube install` can leave the temporary file of `write_atomic` behind.
        for leftover in file.parent.glob(f".{file.name}.*"):
            erase(leftover)
    except InvalidToken:
        return
    except OSError as error:
        log.warning(
            "cannot erase the secret of the join token: %s. "
            "Remove the token with: sudo edgekube config unset token-file",
            error,
        )


def _overwrite(file: Path, content: bytes) -> None:
    """Replace a token in place, because a new file would leave the secret in a free block.

    The token is smaller than a sector, and line breaks after a token are ignored. A power cut therefore
    leaves a valid token at each step.
    """
    old = file.read_bytes()
    if old == content:
        return
    with file.open("r+b", buffering=0) as stream:
        stream.write(content.ljust(len(old), b"\n"))
        os.fsync(stream.fileno())
        stream.truncate(len(content))
        os.fsync(stream.fileno())
