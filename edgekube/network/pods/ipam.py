"""
IP address management of the node: which pod has which address of its pod CIDR, kept in one small file.

An address is recorded before its interface is made and removed after the interface is gone: a crash at
any instant leaves at worst a record without an interface, never an interface without a record.

Records outlive a reboot, so that pods get their addresses again: without the server, the endpoints, DNS records and
policies that this node and others have on their disks could not learn new ones.
"""

import contextlib
import os
from collections.abc import Collection, Mapping
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import msgspec

from edgekube.lib.filesystem.files import sync_folder, write_unsynced
from edgekube.network.base import AddressesExhausted


class _File(msgspec.Struct, omit_defaults=True):
    pods: dict[str, str] = msgspec.field(default_factory=dict)
    last: str = ""
    """The last address allocated: the search continues after it, so that a released one is not reused at once."""


class PodAddressAllocator:
    """Allocates addresses of `cidr` to pods by uid, recorded in `path`; never the first, the last or `reserved` ones."""

    def __init__(self, cidr: str, path: Path, *, reserved: frozenset[str] = frozenset()) -> None:
        self._network = IPv4Network(cidr)
        self._path = path
        self._reserved = reserved
        _sweep(path)
        self._file = _read(path)

    def get(self, uid: str) -> str | None:
        """Return the pod's address."""
        return self._file.pods.get(uid)

    def all(self) -> Mapping[str, str]:
        """Return all allocated addresses by pod uid."""
        return dict(self._file.pods)

    def allocate(self, uid: str) -> str:
        """Return the pod's address, a new one if it has none; raises AddressesExhausted."""
        have = self._file.pods.get(uid)
        if have is not None:
            return have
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
        """Record the addresses that pods' interfaces really have; they win over the file, which may be lost or damaged."""
        taken = set(found.values())
        pods = {uid: address for uid, address in self._file.pods.items() if address not in taken} | dict(
            found
        )
        if pods != self._file.pods:
            self._write(_File(pods, self._file.last))

    def is_allocatable(self, address: str) -> bool:
        """Tell whether an address is one that pods are given now; the CIDR may have been another."""
        return IPv4Address(address) in self._network and address not in self._reserved

    def sync(self) -> None:
        """Make the records survive a power cut, if the disk can; from any thread."""
        with contextlib.suppress(OSError), self._path.open("rb") as file:
            os.fsync(file.fileno())
            sync_folder(self._path.parent)

    def _write(self, file: _File) -> None:
        # Remembered only once it is written: a failed write changes nothing.
        write_unsynced(self._path, msgspec.json.encode(file))
        self._file = file


def next_free_address(network: IPv4Network, taken: Collection[str], last: str) -> str:
    """Return the first free address after `last`, wrapping around; raises AddressesExhausted."""
    first = int(network.network_address)
    size = network.num_addresses
    start = int(IPv4Address(last)) - first if last else 0
    for step in range(1, size + 1):
        offset = (start + step) % size
        address = str(IPv4Address(first + offset))
        if 0 < offset < size - 1 and address not in taken:
            return address
    raise AddressesExhausted(f"no free address in {network}: {len(taken)} are taken")


def _read(path: Path) -> _File:
    try:
        return msgspec.json.decode(path.read_bytes(), type=_File)
    except (FileNotFoundError, msgspec.DecodeError):
        # A damaged file is as good as none: `adopt` refills it from the kernel.
        return _File()


def _sweep(path: Path) -> None:
    """Remove temporary files of writes that were interrupted."""
    for stray in path.parent.glob(f".{path.name}.*"):
        stray.unlink(missing_ok=True)
