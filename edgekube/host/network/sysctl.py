"""Reads and writes the kernel settings of the calling thread's network namespace.

See sysctl(8). The settings are the files below /proc/sys/net.
"""

import re
from collections.abc import Sequence
from pathlib import Path

from edgekube.host.network.base import NetworkError

_NAME = re.compile(r"net[./][A-Za-z0-9._/-]+")
_PROC = Path("/proc/sys")


def is_network(name: str) -> bool:
    """Return whether a sysctl name is a network setting, which starts with `net.` or `net/`."""
    return name.startswith(("net.", "net/"))


def path_of(name: str) -> str:
    """Convert a sysctl name to its path below /proc/sys.

    As in sysctl.d(5), the first "." or "/" in the name determines which of the two is the separator.

    Raises:
        NetworkError: The name is not a valid network sysctl.
    """
    if not _NAME.fullmatch(name) or ".." in name or "//" in name:
        raise NetworkError(f"invalid sysctl name {name!r}")
    return name if name[3] == "/" else name.translate(str.maketrans("./", "/."))


def write(path: str, value: str, *, missing_ok: bool = False) -> None:
    """Set a sysctl, unless it already has the value.

    Args:
        path: The path of the setting below /proc/sys.
        missing_ok: Whether to ignore a setting that this kernel does not have.

    Raises:
        NetworkError: The setting cannot be written or does not exist.
    """
    file = _PROC / path
    try:
        # Skip unnecessary writes, because /proc/sys is read-only in many containers.
        if file.read_text().split() != value.split():
            file.write_text(value)
    except OSError as error:
        if missing_ok and not file.exists():
            return
        raise NetworkError(
            f"cannot set sysctl {path.replace('/', '.')} to {value!r}: {error.strerror}"
        ) from error


def read(path: str) -> str:
    """Return the value of the sysctl at `path` below /proc/sys, or "" if it cannot be read."""
    try:
        return (_PROC / path).read_text().strip()
    except OSError:
        return ""


def has_ipv6() -> bool:
    """Return whether the kernel supports IPv6."""
    return (_PROC / "net/ipv6/conf").is_dir()


def enable_ipv6(interface: str) -> None:
    """Enable IPv6 on one of edgekube's interfaces, even if the owner has disabled it for all interfaces."""
    write(f"net/ipv6/conf/{interface}/disable_ipv6", "0", missing_ok=True)


def enable_ipv4_forwarding(interface: str) -> None:
    """Forward the IPv4 packets that arrive on an interface, if it still exists."""
    write(f"net/ipv4/conf/{interface}/forwarding", "1", missing_ok=True)


def children(path: str) -> Sequence[str]:
    """Return the names of the entries in a directory below /proc/sys."""
    return [item.name for item in (_PROC / path).iterdir()]
