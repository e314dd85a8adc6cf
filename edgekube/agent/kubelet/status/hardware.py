"""Monitors the board's health and its attached devices.

Health readings become node conditions and metrics. Devices become node labels, an inventory annotation, and
resources that pods can request.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.devices.board_devices import BoardDevices
from edgekube.agent.kubelet.devices.manager import DeviceManager
from edgekube.agent.kubelet.status.health_conditions import (
    CHECKS,
    ConditionState,
    advance,
    health_metrics,
    verdicts,
)
from edgekube.api.edge.board_annotations import FIRMWARE_ANNOTATION
from edgekube.api.edge.devices import INVENTORY_ANNOTATION
from edgekube.host.board.health import HealthSensors
from edgekube.host.board.peripherals import Peripheral, change_marker, feature_labels, find_peripherals
from edgekube.host.board.system_files import SystemFiles
from edgekube.lib.aio import DaemonThreads
from edgekube.lib.clock import utc_datetime

log = logging.getLogger(__name__)

DEVICE_SECONDS = 5.0
HEALTH_SECONDS = 15.0
READ_TIMEOUT_SECONDS = 60.0
"""The timeout for one reading, which can hang if a disk has failed."""


class HardwareStatus(NamedTuple):
    """The board's health and devices, as reported in the Node object and the stats summary."""

    conditions: Mapping[str, tuple[bool, str, str]] = {}
    """The (status, reason, message) of each condition, by condition type."""
    metrics: Mapping[str, float] = {}
    labels: Mapping[str, str] = {}
    annotations: Mapping[str, str] = {}


class HardwareMonitor:
    """Monitors the board's health and attached devices.

    It calls `report` with each new hardware status, and registers the devices with the device manager
    `devices`.

    The constructor runs the first device scan, so that the first node status already has the device labels.
    Otherwise, DaemonSets that select these labels would remove their pods.
    """

    def __init__(
        self,
        files: SystemFiles,
        data_dir: Path,
        *,
        board_devices: BoardDevices,
        devices: DeviceManager,
        report: Callable[[HardwareStatus], None],
    ) -> None:
        self._files = files
        self._report = report
        self._sensors = HealthSensors(files, data_dir)
        self._board_devices = board_devices
        self._devices = devices
        self._threads = DaemonThreads(limit=2)
        self._states = dict.fromkeys(CHECKS, ConditionState())
        self._status = HardwareStatus()
        self._marker = object()
        with contextlib.suppress(OSError, ValueError):  # The next device check tries again.
            self._set_devices(*self._scan())

    async def run(self) -> None:
        """Check the board's health and devices periodically until the task is canceled."""
        while True:
            await self.check_health()
            for _ in range(round(HEALTH_SECONDS / DEVICE_SECONDS)):
                await asyncio.sleep(DEVICE_SECONDS)
                await self.check_devices()

    async def check_health(self) -> None:
        """Read the health sensors once and report the new status."""
        try:
            sample = await self._threads.run(
                "health", self._sensors.read, timeout_seconds=READ_TIMEOUT_SECONDS
            )
        except TimeoutError:
            hanging = {
                "DiskErrors": (
                    True,
                    "DiskNotResponding",
                    "the disk is not responding. Run journalctl -k for details",
                )
            }
            self._status = self._status._replace(conditions={**self._status.conditions, **hanging})
        except (OSError, ValueError) as error:
            log.warning("cannot read the board's health: %s", error)
        else:
            self._states = {
                kind: advance(CHECKS[kind], state, sample=sample) for kind, state in self._states.items()
            }
            self._status = self._status._replace(
                conditions=verdicts(self._states, sample), metrics=health_metrics(sample)
            )
        self._report(self._status)

    async def check_devices(self) -> None:
        """Scan for devices if any may have been added or removed."""
        marker = change_marker(self._files)
        if marker == self._marker:
            return
        try:
            self._set_devices(
                *await self._threads.run("devices", self._scan, timeout_seconds=READ_TIMEOUT_SECONDS)
            )
        except (OSError, ValueError) as error:  # A device was unplugged during the scan.
            log.warning("cannot list the board's devices: %r", error)
        else:
            self._marker = marker

    def _scan(self) -> tuple[Sequence[Peripheral], Mapping[str, str]]:
        found = find_peripherals(self._files)
        return found, feature_labels(self._files, found)

    def _set_devices(self, found: Sequence[Peripheral], labels: Mapping[str, str]) -> None:
        inventory = {device.name: {"kind": device.kind, **device.attributes} for device in found}
        annotations = {
            INVENTORY_ANNOTATION: msgspec.json.encode(inventory).decode(),
            **_firmware(self._files),
        }
        self._status = self._status._replace(labels=labels, annotations=annotations)
        self._report(self._status)
        self._board_devices.offer(found, self._devices)


def _firmware(files: SystemFiles) -> dict[str, str]:
    """Return the annotation with the Raspberry Pi bootloader's date, as rpi-eeprom-update shows it."""
    try:
        built = files.path("/proc/device-tree/chosen/bootloader/build-timestamp").read_bytes()
    except OSError:
        return {}
    return {FIRMWARE_ANNOTATION: utc_datetime(int.from_bytes(built[:4])).date().isoformat()}


class HardwareState:
    """Holds the newest hardware status. It calls `changed` if the Node must be reported again."""

    def __init__(self, *, events: EventRecorder, changed: Callable[[], None]) -> None:
        self._events = events
        self._changed = changed
        self.status = HardwareStatus()

    def update(self, status: HardwareStatus) -> None:
        """Update the health and device status of the node's hardware.

        If only the hardware metrics have changed, they are sent later, with the next periodic metrics
        summary.
        """
        previous = self.status
        self.status = status
        if previous._replace(metrics=status.metrics) == status:
            return
        self._changed()
        for kind, (is_true, reason, message) in status.conditions.items():
            if is_true != previous.conditions.get(kind, (False,))[0]:
                self._events.node_event(
                    reason, message if is_true else f"The condition {kind} no longer applies", warning=is_true
                )
