"""Reads and validates an image's /etc/passwd and /etc/group before podman reads them.

Podman reads these files as root while it holds the container's lock. If one of them were a named pipe, all
requests to list containers would block. A huge file would fill the node's memory.

Validating the image is enough, because its files cannot change and no other copies are read. Podman does not
read these files from volumes (see translate.py), and exec bypasses podman (see oci_session.py). HOME is set
in advance, so the OCI runtime does not look it up in /etc/passwd.
"""

import errno
import os
import re
import stat
from pathlib import Path
from typing import NamedTuple

from edgekube.host.runtime.podman.private_files.bundles import MAX_GROUPS
from edgekube.lib.filesystem.beneath import MAX_LINKS

MAX_BYTES = 1 << 20
LINK_ADDED_BY_PODMAN = "mtab"
"""The name of a symbolic link that podman adds before it reads the files."""


class Account(NamedTuple):
    """A user's entry in /etc/passwd. `gid` is "" for an unknown user.

    `groups` holds the IDs of the groups that list the user as a member in /etc/group.
    """

    home: str = "/"
    gid: str = ""
    groups: tuple[int, ...] = ()


def account_of(root: Path, user: str) -> Account:
    """Look up a user, given as "name[:group]" or "uid[:gid]", in the image mounted at `root`.

    Raises:
        OSError: /etc/passwd or /etc/group is not safe to read.
    """
    passwd = _read(root, "/etc/passwd")
    group = _read(root, "/etc/group")
    name = user.partition(":")[0] or "0"
    for line in passwd.decode(errors="replace").splitlines():
        fields = line.strip().split(":")
        if len(fields) > 5 and fields[2 if name.isdecimal() else 0] == name:
            gid = fields[3] if _is_id(fields[3]) else ""
            return Account(fields[5][:4096] or "/", gid, _groups_of(fields[0], group))
    return Account()


def _groups_of(name: str, group_file: bytes) -> tuple[int, ...]:
    entries = (line.strip().split(":") for line in group_file.decode(errors="replace").splitlines())
    found = [int(e[2]) for e in entries if len(e) > 3 and name in e[3].split(",") and _is_id(e[2])]
    return tuple(found[:MAX_GROUPS])


def _is_id(text: str) -> bool:
    return re.fullmatch("[0-9]{1,9}", text) is not None


def _read(root: Path, path: str) -> bytes:
    file = _resolve(root, path)
    if file is None:
        return b""
    file_stat = file.lstat()
    if not stat.S_ISREG(file_stat.st_mode) or file_stat.st_size > MAX_BYTES:
        raise OSError(errno.EINVAL, f"{path} must be a regular file of at most {MAX_BYTES >> 20} MiB")
    return file.read_bytes()


def _resolve(root: Path, path: str) -> Path | None:
    """Resolve a path as a process with this root directory would. Return None if it does not exist."""
    current = root
    parts = path.split("/")[::-1]
    links = 0
    while parts:
        part = parts.pop()
        if part == "..":
            current = root if current == root else current.parent
            continue
        if part in {"", "."}:
            continue
        try:
            mode = os.lstat(current / part).st_mode
        except FileNotFoundError as error:
            # Unlike the kernel, podman follows ".." out of a directory that does not exist.
            if part == LINK_ADDED_BY_PODMAN or ".." in parts:
                raise OSError(
                    errno.EINVAL, f"{path} is a symbolic link that passes through a missing file"
                ) from error
            return None
        if not stat.S_ISLNK(mode):
            current /= part
            continue
        if (links := links + 1) > MAX_LINKS:
            raise OSError(errno.ELOOP, f"{path} has too many levels of symbolic links")
        target = (current / part).readlink()
        current = root if target.is_absolute() else current
        parts += str(target).split("/")[::-1]
    return current
