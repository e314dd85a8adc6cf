"""Runs the helper programs that parse network input as separate, unprivileged users.

Each helper has a fixed user and group ID from a range that neither adduser(8) nor systemd allocates. No
account is created, so the IDs work without an installation, and uninstalling leaves nothing behind.

A helper cannot enter the data directory, which holds the CA keys. It inherits a directory of its own, as its
working directory or as a file descriptor, and opens its files relative to that directory. Root owns these
files, and the helper's group can read them.

If edgekube does not run as root, it cannot switch users. The helpers then run as the same user as edgekube.
"""

import ctypes
import errno
import os
import shutil
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from edgekube.lib.filesystem.files import has_content, private_folder, write_atomic, write_changed
from edgekube.lib.libc import libc
from edgekube.lib.process.apparmor import without_attached_profile

FIRST_UNPRIVILEGED_PORT = 1024
PR_SET_NO_NEW_PRIVS = 38
FOLDER_MODE = 0o750
FILE_MODE = 0o640


@dataclass(frozen=True, slots=True)
class HelperUser:
    """The user of one helper program. `id` is both its user ID and its group ID."""

    id: int

    @property
    def is_available(self) -> bool:
        """Whether this process can switch to the user. Root cannot if its user namespace lacks the ID."""
        if os.geteuid() != 0:
            return False
        try:
            ranges = [line.split() for line in Path("/proc/self/uid_map").read_bytes().splitlines()]
        except FileNotFoundError:  # The kernel has no user namespaces.
            return True
        return any(0 <= self.id - int(first) < int(count) for first, _, count in ranges)

    def command(self, program: str, *arguments: str, capabilities: Iterable[str] = ()) -> list[str]:
        """Return the command line that runs a program as this user. Start it with `helper_environment()`.

        The program cannot gain privileges, and it receives SIGTERM when the calling thread exits.

        Args:
            program: The name or path of the program.
            arguments: Its arguments.
            capabilities: The capabilities that the program keeps, such as "net_admin".

        Raises:
            FileNotFoundError: The program or setpriv(1) is not installed.
        """
        command = [_find("setpriv"), "--no-new-privs", "--pdeathsig=TERM"]
        if self.is_available:
            kept = ",".join(("-all", *(f"+{name}" for name in capabilities)))
            command += (f"--reuid={self.id}", f"--regid={self.id}", "--clear-groups")
            command += (f"--inh-caps={kept}", f"--ambient-caps={kept}")
        return [*command, *without_attached_profile(_find(program)), *arguments]

    def become(self) -> None:
        """Switch the current process to this user permanently.

        A Python helper calls this after its imports, because the user may be unable to read the interpreter.
        """
        if self.is_available:
            os.setgroups(())
            os.setgid(self.id)
            os.setuid(self.id)
        libc().prctl(PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))

    def share(self, folder: Path, files: Mapping[str, bytes]) -> None:
        """Let this user read, but not change, a directory and the given files in it.

        The directory and the files are written only if they differ. The user cannot read the other files in
        the directory, unless everyone can.

        Args:
            folder: The directory. It is created if necessary.
            files: The content of each file, by name.
        """
        if not self.is_available:
            private_folder(folder)
            for name, data in files.items():
                write_changed(folder / name, data)
            return
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        _set_access(folder, self.id, mode=FOLDER_MODE)
        for name, data in files.items():
            if has_content(folder / name, data):
                _set_access(folder / name, self.id, mode=FILE_MODE)
            else:
                write_atomic(folder / name, data, mode=FILE_MODE, group=self.id)

    def give(self, path: Path) -> None:
        """Make this user the owner of a file, or of a directory and its contents.

        Symbolic links are not followed, because the helper may have created them.
        """
        if not self.is_available:
            return
        self._chown(path, parent=None)
        for _, folders, files, parent in os.fwalk(path) if path.is_dir() else ():
            for name in (*folders, *files):
                self._chown(Path(name), parent=parent)

    def _chown(self, path: Path, *, parent: int | None) -> None:
        if os.lstat(path, dir_fd=parent).st_uid != self.id:
            os.chown(path, self.id, self.id, dir_fd=parent, follow_symlinks=False)


NODE_BROKER_USER = HelperUser(65520)
DASHBOARD_BROKER_USER = HelperUser(65521)
ETCD_USER = HelperUser(65522)
RELAY_USER = HelperUser(65523)
INGRESS_USER = HelperUser(65524)
WIREGUARD_USER = HelperUser(65525)
KUBELET_API_USER = HelperUser(65526)
REGISTRY_USER = HelperUser(65527)
DELTA_USER = HelperUser(65528)
BACKUP_USER = HelperUser(65529)
ALERT_USER = HelperUser(65530)
HELPER_IDS = range(NODE_BROKER_USER.id, ALERT_USER.id + 1)
"""The IDs of all helper users."""


def port_capabilities(*ports: int) -> tuple[str, ...]:
    """Return the capabilities that a helper needs to listen on these ports."""
    return ("net_bind_service",) if min(ports) < FIRST_UNPRIVILEGED_PORT else ()


def helper_environment(**variables: str) -> dict[str, str]:
    """Return the environment of a helper. It inherits nothing, because edgekube's may hold credentials."""
    return {"PATH": os.defpath, **variables}


def _find(program: str) -> str:
    path = shutil.which(program)
    if path is None:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), program)
    return str(Path(path).absolute())


def _set_access(path: Path, group: int, *, mode: int) -> None:
    """Set the group and the mode of a file, unless it already has them."""
    found = path.stat()
    if (found.st_gid, found.st_mode & 0o777) != (group, mode):
        os.chown(path, -1, group)
        path.chmod(mode)
