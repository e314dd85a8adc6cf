"""Configures systemd-networkd and NetworkManager to leave edgekube's interfaces alone.

Some distributions give every interface named `e*` to one of them through netplan. The files are in /run and
are written by the agent, so they need no installation and disappear at a reboot together with the interfaces.

dhcpcd and ConnMan read no such files. `pods.destination_filter`, `nftables.link_local_filter` and
`pods.repair` limit what they can do. All functions block.
"""

import logging
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from edgekube.host.network.pods.interfaces import NAME_PATTERNS
from edgekube.lib.filesystem.files import has_content, write_unsynced

log = logging.getLogger(__name__)

_RELOAD_TIMEOUT_SECONDS = 10.0
_HEADER = "# Written by the edgekube agent, which configures these interfaces itself.\n"
# NetworkManager supports only the wildcards * and ?.
_DEVICES = ",".join(f"interface-name:{pattern}" for pattern in NAME_PATTERNS)


@dataclass(frozen=True, slots=True, kw_only=True)
class Manager:
    """A network manager and the file that excludes the interfaces. Paths are relative to the root."""

    unit: str
    installed: str
    """A directory that exists if the manager may be installed."""
    file: str
    text: str


MANAGERS = (
    # Only the first matching file applies, and the names of netplan's files start with 10.
    Manager(
        unit="systemd-networkd.service",
        installed="run/systemd",
        file="run/systemd/network/00-edgekube.network",
        text=f"{_HEADER}[Match]\nName={' '.join(NAME_PATTERNS)}\n\n[Link]\nUnmanaged=yes\n",
    ),
    # A reload applies `managed` only to new interfaces. `unmanaged-devices` also releases those that
    # NetworkManager has already taken, but a later file of the owner can replace that list.
    Manager(
        unit="NetworkManager.service",
        installed="etc/NetworkManager",
        file="run/NetworkManager/conf.d/00-edgekube.conf",
        text=f"{_HEADER}[device-edgekube]\nmatch-device={_DEVICES}\nmanaged=0\n\n"
        f"[keyfile]\nunmanaged-devices+={_DEVICES}\n",
    ),
)


def exclude_interfaces() -> None:
    """Write the files that are missing, and reload the running managers. A failure is only logged."""
    if not _is_host_network():
        return
    try:
        for unit in write_files(Path("/")):
            # The command fails without any effect if the manager is not running.
            command = ("systemctl", "reload", unit)
            subprocess.run(command, check=False, capture_output=True, timeout=_RELOAD_TIMEOUT_SECONDS)  # noqa: S603 - a fixed command
    except (OSError, subprocess.TimeoutExpired) as error:
        log.warning("cannot exclude the pod network's interfaces from the network manager: %s", error)


def write_files(root: Path) -> list[str]:
    """Write the file of each installed manager, and return the units whose file has changed."""
    changed = []
    for manager in MANAGERS:
        path = root / manager.file
        if (root / manager.installed).is_dir() and not has_content(path, manager.text.encode()):
            # systemd-networkd does not run as root.
            path.parent.mkdir(parents=True, exist_ok=True)
            path.parent.chmod(0o755)
            write_unsynced(path, manager.text.encode(), mode=0o644)
            changed.append(manager.unit)
    return changed


def remove_files() -> None:
    """Remove the files. The managers need no reload, because the interfaces no longer exist."""
    for manager in MANAGERS if _is_host_network() else ():
        with suppress(OSError):
            Path("/", manager.file).unlink()


def _is_host_network() -> bool:
    """Return whether this thread is in the network namespace of systemd, unlike a node in a sandbox."""
    try:
        is_systemd = Path("/proc/1/comm").read_bytes() == b"systemd\n"
        return is_systemd and Path("/proc/1/ns/net").samefile("/proc/thread-self/ns/net")
    except OSError:
        return False
