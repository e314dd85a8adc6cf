"""Find the sockets and processes that listen on a TCP port (proc_net(5))."""

import contextlib
from pathlib import Path

from edgekube.host.board.system_files import read

LISTEN = "0A"


def listening_sockets(port: int, root: Path = Path("/")) -> set[int]:
    """Return the inode numbers of the sockets that listen on a port."""
    return {int(row[9]) for row in _listening(root) if row[1].endswith(f":{port:04X}")}


def ports_of_user(user_id: int, root: Path = Path("/")) -> frozenset[int]:
    """Return the ports on which the programs of one user listen."""
    return frozenset(int(row[1].partition(":")[2], 16) for row in _listening(root) if int(row[7]) == user_id)


def _listening(root: Path) -> list[list[str]]:
    rows = (
        line.split() for name in ("tcp", "tcp6") for line in read(root / "proc/net" / name).splitlines()[1:]
    )
    return [row for row in rows if row[3] == LISTEN]


def listening_process(port: int, root: Path = Path("/")) -> Path | None:
    """Return the /proc directory of a process that listens on a port, or None if none is visible."""
    sockets = {f"socket:[{inode}]" for inode in listening_sockets(port, root)}
    for process in root.glob("proc/[0-9]*") if sockets else ():
        with contextlib.suppress(OSError):
            for descriptor in (process / "fd").iterdir():
                with contextlib.suppress(OSError):
                    if str(descriptor.readlink()) in sockets:
                        return process
    return None
