"""
DRA manager: has the drivers on this node prepare pods' claims, and undo that after the last pod (kubelet's cm/dra).

A claim is written down before its driver is asked, so that no crash leaves a device prepared for nobody.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from edgekube.api.edge.devices import GONE_DRIVERS_ANNOTATION
from edgekube.api.edge.resource_claims import ClaimedDevices
from edgekube.api.types import core_v1, meta_v1
from edgekube.lib.filesystem.files import write_changed
from edgekube.node.devices.manager import DeviceError, cdi_device
from edgekube.runtime.spec import Device

if TYPE_CHECKING:
    from edgekube.node.plugins.dra_client import DraClient

WIPING_SECONDS = 30.0
"""How long a driver may be away, as for an update, before its devices are offered no more."""
MAX_DRIVERS = 32
HealthReport = Mapping[str, tuple[core_v1.ResourceHealth, float]]
"""By `driver/pool/device`: its health, and until when that holds (the loop's clock)."""


class PreparedClaim(msgspec.Struct, kw_only=True):
    """One driver's part of a claim."""

    claim: meta_v1.ObjectMeta
    devices: tuple[str, ...]
    pods: set[str] = set()
    """UIDs."""
    is_released: bool = False
    """Its last pod has ended, and the driver has not confirmed yet."""
    boot_id: str = ""
    """Of the boot in which it was prepared; "" while that is uncertain."""
    cdi_devices: tuple[tuple[str, str], ...] = ()
    """Names of a request ("" for all) and of a CDI device."""


class DraManager:
    """The DRA drivers of this node; `changed()` is called when one comes or is gone, or a device's health changes."""

    def __init__(self, file: Path, changed: Callable[[], None]) -> None:
        self._file = file
        self._changed = changed
        self._claims: dict[str, dict[str, PreparedClaim]] = {}
        """By every driver that was here, and UID."""
        with contextlib.suppress(FileNotFoundError, msgspec.DecodeError):
            self._claims = msgspec.json.decode(file.read_bytes(), type=dict[str, dict[str, PreparedClaim]])
        self._clients: dict[Path, DraClient] = {}
        """By registration socket: during its update a driver has two."""
        self._last_seen: dict[str, float] = {}
        self._gone = ""
        self._reports: dict[Path, HealthReport] = {}
        self._health: dict[str, core_v1.ResourceHealth] = {}
        self._locks = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._saving = asyncio.Lock()

    async def register(self, socket: Path, client: "DraClient") -> None:
        """Take up an instance of a driver."""
        self._clients[socket] = client
        self._claims[client.driver] = self._claims.pop(client.driver, {})
        for name in list(self._claims)[:-MAX_DRIVERS]:
            if not self._claims[name] and name in self._gone.split(","):
                del self._claims[name]
        self.keep_only(self._clients)
        self._changed()
        with contextlib.suppress(DeviceError):
            await self._save()

    def keep_only(self, sockets: Collection[Path]) -> None:
        """Forget the instances whose sockets are gone; to be called every few seconds."""
        now = asyncio.get_running_loop().time()
        self._clients = {socket: client for socket, client in self._clients.items() if socket in sockets}
        here = {client.driver for client in self._clients.values()}
        self._last_seen = {
            name: now if name in here else self._last_seen.get(name, now) for name in self._claims
        }
        gone = ",".join(sorted(name for name, seen in self._last_seen.items() if now - seen > WIPING_SECONDS))
        if gone != self._gone:
            self._gone = gone
            self._changed()
        self._update_health()

    def report_health(self, socket: Path, report: HealthReport) -> None:
        """Replace what an instance of a driver says of its devices."""
        self._reports[socket] = report
        self._update_health()

    def health_of(self, device: str) -> core_v1.ResourceHealth:
        """Return the health of `driver/pool/device`."""
        return self._health.get(device) or core_v1.ResourceHealth(resource_id=device, health="Unknown")

    def _update_health(self) -> None:
        now = asyncio.get_running_loop().time()
        self._reports = {socket: self._reports.get(socket, {}) for socket in self._clients}
        health = {
            name: said
            for report in self._reports.values()
            for name, (said, until) in report.items()
            if until > now
        }
        if health != self._health:
            self._health = health
            self._changed()

    def annotations(self) -> dict[str, str]:
        """Return what the Node says of its drivers."""
        return {GONE_DRIVERS_ANNOTATION: self._gone} if self._claims else {}

    async def prepare(self, pod: str, claims: Iterable[ClaimedDevices], *, boot_id: str) -> None:
        """Have the claims of the pod with this UID prepared, once in each boot; raises DeviceError."""
        for claim in claims:
            devices = tuple(name for _, name in claim.devices if "/" in name)
            for driver in dict.fromkeys(name.partition("/")[0] for name in devices):
                async with self._locks[driver]:
                    await self._prepare(
                        driver, PreparedClaim(claim=claim.metadata, devices=devices), pod=pod, boot_id=boot_id
                    )

    async def _prepare(self, driver: str, wanted: PreparedClaim, *, pod: str, boot_id: str) -> None:
        uid = wanted.claim.uid
        # The scheduler gives a device away as soon as its pod has ended.
        for other in tuple(self._claims.get(driver, {}).values()):
            if other.is_released and (other.claim.uid == uid or set(other.devices) & set(wanted.devices)):
                await self._unprepare(driver, other)
        if uid not in self._claims.get(driver, {}):
            self._client(driver)
        known = self._claims[driver].setdefault(uid, wanted)
        if known.devices != wanted.devices:
            raise DeviceError(
                f"ResourceClaim {known.claim.name} has other devices for a pod that has not ended yet"
            )
        known.pods.add(pod)
        await self._save()
        if known.boot_id != boot_id:
            known.cdi_devices = tuple(
                (request.partition("/")[0], name)
                for device in await self._client(driver).prepare(known.claim)
                for request in device.request_names or ("",)
                for name in device.cdi_device_ids
            )
            known.boot_id = boot_id
            await self._save()

    def devices(self, requests: Iterable[tuple[str, str]]) -> Iterator[Device]:
        """Yield what a container gets for `ContainerClaims.requests`; raises DeviceError."""
        for uid, wanted in requests:
            for known in filter(None, (claims.get(uid) for claims in self._claims.values())):
                yield from (
                    cdi_device(name)
                    for request, name in known.cdi_devices
                    if not wanted or request in {"", wanted}
                )

    def pods(self) -> set[str]:
        """Return the UIDs of the pods that have prepared claims."""
        return {pod for claims in self._claims.values() for known in claims.values() for pod in known.pods}

    async def unprepare(self, pod: str) -> None:
        """Let go of a pod's claims; raises DeviceError, and is to be called again then."""
        ours = [
            (name, one) for name, claims in self._claims.items() for one in claims.values() if pod in one.pods
        ]
        for driver, known in ours:
            async with self._locks[driver]:
                if known.pods == {pod}:
                    await self._unprepare(driver, known)
                else:
                    known.pods.discard(pod)
                    await self._save()

    async def _unprepare(self, driver: str, known: PreparedClaim) -> None:
        known.boot_id = ""
        known.is_released = True
        # On a full disk a pod must still be able to go.
        with contextlib.suppress(DeviceError):
            await self._save()
        await self._client(driver).unprepare(known.claim)
        known.pods.clear()
        del self._claims[driver][known.claim.uid]
        await self._save()

    def _client(self, driver: str) -> "DraClient":
        for client in reversed(self._clients.values()):
            if client.driver == driver:
                return client
        raise DeviceError(f"DRA driver {driver} is not registered")

    async def _save(self) -> None:
        try:
            async with self._saving:
                await asyncio.to_thread(
                    write_changed, self._file, msgspec.json.encode(self._claims, order="sorted")
                )
        except OSError as error:
            raise DeviceError(f"cannot record prepared claims: {error}") from error
