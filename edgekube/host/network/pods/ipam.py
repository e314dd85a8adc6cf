"""Allocates pod IP addresses from the node's pod CIDR and records them in a small file.

An address is recorded before its interface is created, and released after the interface is deleted. A crash
can therefore leave a record without an interface, but never an interface without a record.

The records survive a reboot, so pods get the same addresses again. While the server is unreachable, the
endpoints, DNS records and policies that nodes have cached on disk cannot be updated with new addresses. For
that reason, the file has a checksum and a second copy.
"""

import contextlib
import os
from collections.abc import Collection, Mapping
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import msgspec

from edgekube.host.network.base import AddressesExhausted
from edgekube.lib.filesystem.checked import StateFile, copy_of, with_checksum
from edgekube.lib.filesystem.files import write_unsynced


class _File(msgspec.Struct, omit_defaults=True):
    pods: dict[str, str] = msgspec.field(default_factory=dict)
    last: str = ""
    """The most recently allocated address.

    The search continues after it, which delays the reuse of addresses.
    """


class PodAddressAllocator:
    """Allocates addresses from `cidr` to pods and records them in the file at `path`.

    The first and last address of the CIDR and the `reserved` addresses are never allocated.
    """

    def __init__(self, cidr: str, path: Path, *, reserved: frozenset[str] = frozenset()) -> None:
        self._network = IPv4Network(cidr)
        self._path = path
        self._reserved = reserved
        _remove_temporary_files(path)
        _remove_temporary_files(copy_of(path))
        original = _read(path)
        copy = _read(copy_of(path))
        # If both files are lost, `adopt` restores the records of running pods from the kernel.
        self._file = original or copy or _File()
        if original != copy:
            with contextlib.suppress(OSError):
                self._write(self._file)

    def get(self, uid: str) -> str | None:
        """Return the pod's address, or None if it has none."""
        return self._file.pods.get(uid)

    def all(self) -> Mapping[str, str]:
        """Return all allocated pod IP addresses by pod UID."""
        return dict(self._file.pods)

    def allocate(self, uid: str) -> str:
        """Return the pod's address, and allocate one first if it has none.

        Raises:
            AddressesExhausted: The CIDR has no free address.
        """
        existing = self._file.pods.get(uid)
        if existing is not None:
            return existing
        address = next_free_address(
            self._network, {*self._file.pods.values(), *self._reserved}, self._file.last
        )
        self._write(_File({**self._file.pods, uid: address}, address))
        return address

    def release(self, uid: str) -> None:
        """Release the pod's address."""
        if uid in self._file.pods:
            pods = {other: address for other, address in self._file.pods.items() if other != uid}
            self._write(_File(pods, self._file.last))

    def adopt(self, found: Mapping[str, str]) -> None:
        """Record the IP addresses that were found on existing pod interfaces, keyed by pod UID.

        They override the entries in the allocation file, which may have been lost or damaged.
        """
        taken = set(found.values())
        pods = {uid: address for uid, address in self._file.pods.items() if address not in taken} | dict(
            found
        )
        if pods != self._file.pods:
            self._write(_File(pods, self._file.last))

    def is_allocatable(self, address: str) -> bool:
        """Return whether an address is in the current pod CIDR and is not reserved."""
        return IPv4Address(address) in self._network and address not in self._reserved

    def sync(self) -> None:
        """Flush the file of pod addresses and its copy to disk, so that both survive a power cut.

        Errors are ignored. This method can be called from any thread.
        """
        # The directory needs no second call. On ext4, XFS, btrfs and F2FS, syncing a file that has already
        # been renamed also commits its new name.
        for path in (self._path, copy_of(self._path)):
            with contextlib.suppress(OSError), path.open("rb") as file:
                os.fsync(file.fileno())

    def _write(self, file: _File) -> None:
        # Update the in-memory copy only after the write, so that a failed write changes nothing.
        content = with_checksum(msgspec.json.encode(file))
        write_unsynced(self._path, content)
        self._file = file
        with contextlib.suppress(OSError):
            write_unsynced(copy_of(self._path), content)


def next_free_address(network: IPv4Network, taken: Collection[str], last: str) -> str:
    """Return the first free address after `last`, wrapping around at the end of the network.

    Args:
        taken: The addresses that are allocated or reserved.
        last: The most recently allocated address, or "" to start at the beginning.

    Raises:
        AddressesExhausted: The network has no free address.
    """
    first = int(network.network_address)
    size = network.num_addresses
    start = int(IPv4Address(last)) - first if last else 0
    for step in range(1, size + 1):
        offset = (start + step) % size
        address = str(IPv4Address(first + offset))
        if 0 < offset < size - 1 and address not in taken:
            return address
    raise AddressesExhausted(f"no free address in the pod CIDR {network}: {len(taken)} addresses are in use")


def _read(path: Path) -> _File | None:
    return StateFile(path, _File, is_synced=False).load()


def _remove_temporary_files(path: Path) -> None:
    """Remove the temporary files that interrupted writes left behind."""
    for stray in path.parent.glob(f".{path.name}.*"):
        with contextlib.suppress(OSError):
            stray.unlink()
