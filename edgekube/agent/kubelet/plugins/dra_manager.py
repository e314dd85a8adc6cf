"""Prepare and unprepare the ResourceClaims of pods through the node's DRA drivers.

This follows the kubelet's cm/dra (Dynamic Resource Allocation). A claim is unprepared after its last pod
terminates. It is recorded on disk before the driver is called, so that a crash cannot leak a prepared device.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from edgekube.agent.kubelet.devices.manager import DeviceError, cdi_device
from edgekube.api.edge.devices import GONE_DRIVERS_ANNOTATION
from edgekube.api.edge.resource_claims import ClaimedDevices
from edgekube.api.types import core_v1, meta_v1
from edgekube.host.runtime.spec import Device
from edgekube.lib.filesystem.checked import StateFile

if TYPE_CHECKING:
    from edgekube.agent.kubelet.plugins.dra_client import DraClient

DRIVER_GRACE_SECONDS = 30.0
"""The time a driver may be absent, for example during an update, before its devices are withdrawn."""
MAX_DRIVERS = 32
HealthReport = Mapping[str, tuple[core_v1.ResourceHealth, float]]
"""Maps `driver/pool/device` to the device's health and to the time at which that expires, on the event loop's
clock.
"""


class PreparedClaim(msgspec.Struct, kw_only=True):
    """The state of the devices that one DRA driver prepares for a ResourceClaim."""

    claim: meta_v1.ObjectMeta
    devices: tuple[str, ...]
    pods: set[str] = set()
    """The UIDs of the pods that use the claim."""
    is_released: bool = False
    """Whether the last pod has terminated but the driver has not yet confirmed the release."""
    boot_id: str = ""
    """The ID of the boot during which the claim was prepared, or "" if its state is uncertain."""
    cdi_devices: tuple[tuple[str, str], ...] = ()
    """Pairs of request name and CDI device name. The request name "" matches all requests."""


class DraManager:
    """Tracks the DRA drivers of this node and the claims that they have prepared.

    It calls `changed` when a driver appears or disappears, or when the health of a device changes.
    """

    def __init__(self, file: Path, changed: Callable[[], None]) -> None:
        self._file = StateFile(file, dict[str, dict[str, PreparedClaim]], is_mirrored=True)
        self._changed = changed
        self._claims = self._file.load() or {}
        """The claims by driver name and claim UID. Drivers that are no longer running keep their entry."""
        self._clients: dict[Path, DraClient] = {}
        """The clients by registration socket. A driver has two during a rolling update."""
        self._last_seen: dict[str, float] = {}
        self._gone = ""
        self._reports: dict[Path, HealthReport] = {}
        self._health: dict[str, core_v1.ResourceHealth] = {}
        self._locks = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._saving = asyncio.Lock()

    async def register(self, socket: Path, client: "DraClient") -> None:
        """Register the instance of a DRA driver that listens on `socket`."""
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
        """Forget the DRA driver instances whose sockets are not in `sockets`.

        Call this every few seconds.
        """
        now = asyncio.get_running_loop().time()
        self._clients = {socket: client for socket, client in self._clients.items() if socket in sockets}
        running = {client.driver for client in self._clients.values()}
        self._last_seen = {
            name: now if name in running else self._last_seen.get(name, now) for name in self._claims
        }
        gone = ",".join(
            sorted(name for name, seen in self._last_seen.items() if now - seen > DRIVER_GRACE_SECONDS)
        )
        if gone != self._gone:
            self._gone = gone
            self._changed()
        self._update_health()

    def report_health(self, socket: Path, report: HealthReport) -> None:
        """Replace the stored device health of the DRA driver instance that listens on `socket`."""
        self._reports[socket] = report
        self._update_health()

    def health_of(self, device: str) -> core_v1.ResourceHealth:
        """Return the health of a device, which is named as `driver/pool/device`."""
        return self._health.get(device) or core_v1.ResourceHealth(resource_id=device, health="Unknown")

    def _update_health(self) -> None:
        now = asyncio.get_running_loop().time()
        self._reports = {socket: self._reports.get(socket, {}) for socket in self._clients}
        health = {
            name: device_health
            for report in self._reports.values()
            for name, (device_health, expires_at) in report.items()
            if expires_at > now
        }
        if health != self._health:
            self._health = health
            self._changed()

    def annotations(self) -> dict[str, str]:
        """Return the Node annotation that lists the DRA drivers that are no longer running."""
        return {GONE_DRIVERS_ANNOTATION: self._gone} if self._claims else {}

    async def prepare(self, pod: str, claims: Iterable[ClaimedDevices], *, boot_id: str) -> None:
        """Prepare a pod's claims, unless they were already prepared during this boot.

        Args:
            pod: The UID of the pod.
            boot_id: The ID of the current boot.

        Raises:
            DeviceError: A driver is missing or failed, or the state cannot be saved.
        """
        for claim in claims:
            devices = tuple(name for _, name in claim.devices if "/" in name)
            for driver in dict.fromkeys(name.partition("/")[0] for name in devices):
                async with self._locks[driver]:
                    await self._prepare(
                        driver, PreparedClaim(claim=claim.metadata, devices=devices), pod=pod, boot_id=boot_id
                    )

    async def _prepare(self, driver: str, desired: PreparedClaim, *, pod: str, boot_id: str) -> None:
        uid = desired.claim.uid
        # The scheduler can reassign a device as soon as its pod has terminated.
        for other in tuple(self._claims.get(driver, {}).values()):
            if other.is_released and (other.claim.uid == uid or set(other.devices) & set(desired.devices)):
                await self._unprepare(driver, other)
        if uid not in self._claims.get(driver, {}):
            self._client(driver)
        prepared_claim = self._claims[driver].setdefault(uid, desired)
        if prepared_claim.devices != desired.devices:
            raise DeviceError(
                f"ResourceClaim {prepared_claim.claim.name} is still prepared with different devices "
                "for a pod that has not terminated"
            )
        prepared_claim.pods.add(pod)
        await self._save()
        if prepared_claim.boot_id != boot_id:
            prepared_claim.cdi_devices = tuple(
                (request.partition("/")[0], name)
                for device in await self._client(driver).prepare(prepared_claim.claim)
                for request in device.request_names or ("",)
                for name in device.cdi_device_ids
            )
            prepared_claim.boot_id = boot_id
            await self._save()

    def devices(self, requests: Iterable[tuple[str, str]]) -> Iterator[Device]:
        """Yield a container's devices, given the (claim UID, request name) pairs that it uses.

        Raises:
            DeviceError: A driver returned an invalid CDI device name.
        """
        for uid, request_name in requests:
            for prepared in filter(None, (claims.get(uid) for claims in self._claims.values())):
                yield from (
                    cdi_device(name)
                    for request, name in prepared.cdi_devices
                    if not request_name or request in {"", request_name}
                )

    def pods(self) -> set[str]:
        """Return the UIDs of the pods whose ResourceClaims DRA drivers have prepared."""
        return {
            pod for claims in self._claims.values() for prepared in claims.values() for pod in prepared.pods
        }

    async def unprepare(self, pod: str) -> None:
        """Release a pod's claims, and unprepare those that no other pod uses.

        Raises:
            DeviceError: The release failed. The caller must retry.
        """
        pod_claims = [
            (name, claim)
            for name, claims in self._claims.items()
            for claim in claims.values()
            if pod in claim.pods
        ]
        for driver, prepared in pod_claims:
            async with self._locks[driver]:
                if prepared.pods == {pod}:
                    await self._unprepare(driver, prepared)
                else:
                    prepared.pods.discard(pod)
                    await self._save()

    async def _unprepare(self, driver: str, prepared: PreparedClaim) -> None:
        prepared.boot_id = ""
        prepared.is_released = True
        # Deleting a pod must work even if the disk is full.
        with contextlib.suppress(DeviceError):
            await self._save()
        await self._client(driver).unprepare(prepared.claim)
        prepared.pods.clear()
        del self._claims[driver][prepared.claim.uid]
        await self._save()

    def _client(self, driver: str) -> "DraClient":
        for client in reversed(self._clients.values()):
            if client.driver == driver:
                return client
        raise DeviceError(f"DRA driver {driver} is not registered")

    async def _save(self) -> None:
        try:
            async with self._saving:
                await asyncio.to_thread(self._file.write, self._file.encode(self._claims))
        except OSError as error:
            raise DeviceError(f"cannot save the list of prepared ResourceClaims to disk: {error}") from error
