"""Shows why a board has not joined, and its short code: in the log, `edgekube status`, on its screen and its card."""

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from edgekube.board.boot_folder import find_boot_folder
from edgekube.config.paths import AgentPaths
from edgekube.lib.filesystem.files import write_atomic
from edgekube.lib.rate_limit import TokenBucket

ISSUE_FILE = "etc/issue.d/edgekube.issue"
"""What agetty(8) prints above the login prompt; Debian 12's ignores /run/issue.d."""
CARD_FILE = "edgekube-join.txt"


class JoinStatus:
    """Writes the status when it changes; `root` is the machine's, for screen and boot partition (None: neither)."""

    def __init__(self, paths: AgentPaths, root: Path | None) -> None:
        self._paths = paths
        self._root = root
        self._shown = ""
        # Strangers on the LAN have a say in the text, and must not wear the card out with it.
        self._writes = TokenBucket(1 / 120, 30)

    def show(self, text: str, codes: Sequence[str]) -> None:
        """Show lines of text, which name the short `codes`."""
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
    """Return why the board waits; "" if it does not."""
    try:
        return str(json.loads(paths.join_status.read_bytes())["text"])
    except (OSError, ValueError, KeyError):
        return ""


def clear(paths: AgentPaths, root: Path | None = Path("/")) -> None:
    """Remove the status from wherever it is shown."""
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
        with contextlib.suppress(OSError):  # Others have files there.
            (root / ISSUE_FILE).parent.rmdir()
    _refresh_screen(root)


def _write(file: Path, text: str) -> None:
    # A full disk or a read-only boot partition is no reason not to join.
    with contextlib.suppress(OSError):
        if file.exists() and file.read_bytes() == text.encode():
            return
        try:
            write_atomic(file, text.encode())
        except PermissionError:  # FAT refuses modes.
            file.write_bytes(text.encode())


def _refresh_screen(root: Path | None) -> None:
    if root == Path("/"):
        with contextlib.suppress(OSError):
            subprocess.run(("/sbin/agetty", "--reload"), check=False, capture_output=True)
