"""
An image's /etc/passwd and /etc/group, looked at before podman reads them.

Podman does that as root and with the container's lock held: a named pipe would stop all its lists, a huge file fill the
node's memory. Only the image's files, which nobody can change, are ever read: podman is not shown volumes in their
place (translate.py), runs no exec (oci_session.py), and the OCI runtime need not look for a HOME.
"""

import errno
import os
import re
import stat
from pathlib import Path
from typing import NamedTuple

from edgekube.lib.filesystem.beneath import MAX_LINKS

MAX_BYTES = 1 << 20
LINKED_LATER = "mtab"
"""A link that podman adds before it reads."""


class Account(NamedTuple):
    """A line of /etc/passwd; `gid` is "" for an unknown user."""

    home: str = "/"
    gid: str = ""


def account_of(root: Path, user: str) -> Account:
    """Return the account of "name[:group]" or "uid[:gid]" in the image at `root`; raises OSError for files unfit to read."""
    passwd = _read(root, "/etc/passwd")
    _ = _read(root, "/etc/group")
    name = user.partition(":")[0] or "0"
    for line in passwd.decode(errors="replace").splitlines():
        fields = line.strip().split(":")
        if len(fields) > 5 and fields[2 if name.isdecimal() else 0] == name:
            return Account(
                fields[5][:4096] or "/", fields[3] if re.fullmatch("[0-9]{1,9}", fields[3]) else ""
            )
    return Account()


def _read(root: Path, path: str) -> bytes:
    file = _resolve(root, path)
    if file is None:
        return b""
    about = file.lstat()
    if not stat.S_ISREG(about.st_mode) or about.st_size > MAX_BYTES:
        raise OSError(errno.EINVAL, f"{path} must be a regular file of at most {MAX_BYTES >> 20} MiB")
    return file.read_bytes()


def _resolve(root: Path, path: str) -> Path | None:
    """Return where a path leads for a process with that root; None if nothing is there."""
    here = root
    parts = path.split("/")[::-1]
    links = 0
    while parts:
        part = parts.pop()
        if part == "..":
            here = root if here == root else here.parent
            continue
        if part in {"", "."}:
            continue
        try:
            mode = os.lstat(here / part).st_mode
        except FileNotFoundError as error:
            # Podman, unlike the kernel, comes back from a folder that is missing.
            if part == LINKED_LATER or ".." in parts:
                raise OSError(errno.EINVAL, f"{path} is a link by way of a missing file") from error
            return None
        if not stat.S_ISLNK(mode):
            here /= part
            continue
        if (links := links + 1) > MAX_LINKS:
            raise OSError(errno.ELOOP, f"{path} is a link without an end")
        target = (here / part).readlink()
        here = root if target.is_absolute() else here
        parts += str(target).split("/")[::-1]
    return here
