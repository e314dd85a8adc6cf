"""Finds the user on whose behalf this process runs under sudo(8)."""

import os
from pathlib import PurePosixPath

_SHELLS = frozenset({"bash", "dash", "fish", "sh", "su", "zsh"})


def invoking_uid() -> int | None:
    """Return the ID of the user who started this command with sudo, or None if there is no such user.

    `sudo -i` and `sudo -s` start a root shell that still has sudo's variables. Commands in that shell use
    root's home directory and need no further sudo, so the result is None for them too.
    """
    uid = os.environ.get("SUDO_UID", "0")
    command = os.environ.get("SUDO_COMMAND", "").split()
    is_root_shell = len(command) == 1 and PurePosixPath(command[0]).name in _SHELLS
    return None if uid == "0" or not uid.isdecimal() or is_root_shell else int(uid)
