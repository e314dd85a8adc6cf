"""Show why a node has not joined a cluster yet, and its join request's verification code.

The status appears in the log, in `edgekube status`, on the console login screen, and in a file on the SD
card's boot partition.
"""

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from edgekube.config.paths import AgentPaths
from edgekube.host.board.boot_folder import find_boot_folder
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.rate_limit import TokenBucket

ISSUE_FILE = "etc/issue.d/edgekube.issue"
"""The text that agetty(8) prints above the login prompt.

It is under /etc because agetty on Debian 12 ignores /run/issue.d.
"""
CARD_FILE = "edgekube-join.txt"


class JoinStatus:
    """Shows why this node has not joined yet, in the log and in status files.

    The message is written again whenever it changes.

    Args:
        paths: The paths of the agent's files.
        root: The root of the machine's file system. If it is None, nothing is written to the console's login
            screen or the boot partition.
    """

    def __init__(self, paths: AgentPaths, root: Path | None) -> None:
        self._paths = paths
        self._root = root
        self._shown = ""
        # Any host on the LAN can influence the text, so writes are rate limited to protect the SD card.
        self._writes = TokenBucket(1 / 120, 30)

    def show(self, text: str, codes: Sequence[str]) -> None:
        """Show the user why this node has not joined yet, unless the same text is already shown.

        Args:
            text: The status message.
            codes: The verification codes of the node's join requests, which also appear in `text`.
        """
        if text == self._shown or not self._writes.take(time.monotonic()):
            return
        self._shown = text
        sys.stderr.write("".join(f"join: {line}\n" for line in text.splitlines()))
        _write(self._paths.join_status, json.dumps({"text": text, "codes": list(codes)}))
        if self._root is not None:
            _write(self._root / ISSUE_FILE, "edgekube: " + text.replace("\\", "\\\\") + "\n\n")
            if boot := find_boot_folder(self._root):
                _write(boot / CARD_FILE, f"{text}\n".replace("\n", "\r\n"))
            _refresh_screen(self._root)


def read(paths: AgentPaths) -> str:
    """Return the reason why the node is waiting to join, or "" if it is not waiting."""
    try:
        return str(json.loads(paths.join_status.read_bytes())["text"])
    except (OSError, ValueError, KeyError):
        return ""


def read_codes(paths: AgentPaths) -> list[str]:
    """Return the verification codes of the node's join requests that are waiting for approval."""
    try:
        return list(json.loads(paths.join_status.read_bytes())["codes"])
    except (OSError, ValueError, KeyError):
        return []


def clear(paths: AgentPaths, root: Path | None = Path("/")) -> None:
    """Remove the message that explains why this node has not joined a cluster yet.

    The message is removed from the data directory, the console's login screen and the boot partition.
    """
    if not paths.join_status.exists():
        return
    files = [paths.join_status]
    if root is not None:
        boot = find_boot_folder(root)
        files += [root / ISSUE_FILE, *([boot / CARD_FILE] if boot else [])]
    for file in reversed(files):
        with contextlib.suppress(OSError):
            file.unlink()
    if root is not None:
        with contextlib.suppress(OSError):  # The directory may contain other files.
            (root / ISSUE_FILE).parent.rmdir()
    _refresh_screen(root)


def _write(file: Path, text: str) -> None:
    # A full disk or a read-only boot partition must not prevent the node from joining.
    with contextlib.suppress(OSError):
        if file.exists() and file.read_bytes() == text.encode():
            return
        try:
            write_atomic(file, text.encode())
        except PermissionError:  # FAT does not support file modes.
            file.write_bytes(text.encode())


def _refresh_screen(root: Path | None) -> None:
    if root == Path("/"):
        with contextlib.suppress(OSError):
            subprocess.run(("/sbin/agetty", "--reload"), check=False, capture_output=True)
