"""Watches the board's hardware: health for conditions and figures, devices for labels, inventory and pods."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from edgekube.api.edge.boards import FIRMWARE_ANNOTATION
from edgekube.api.edge.devices import INVENTORY_ANNOTATION
from edgekube.board.health import HealthSensors
from edgekube.board.peripherals import Peripheral, change_marker, feature_labels, find_peripherals
from edgekube.board.system_files import SystemFiles
from edgekube.lib.aio import DaemonThreads
from edgekube.node.devices.board_devices import BoardDevices
from edgekube.node.devices.manager import DeviceManager
from edgekube.node.status.health_conditions import CHECKS, ConditionState, advance, figures, verdicts

log = logging.getLogger(__name__)

DEVICE_SECONDS = 5.0
HEALTH_SECONDS = 15.0
HANGING_SECONDS = 60.0
"""After which a reading is given up, as of a disk that has died."""


class HardwareStatus(NamedTuple):
    """What the Node and its stats summary say of the board's health and devices."""

    conditions: Mapping[str, tuple[bool, str, str]] = {}
    """Status, reason and message by type."""
    figures: Mapping[str, float] = {}
    labels: Mapping[str, str] = {}
    annotations: Mapping[str, str] = {}


class HardwareMonitor:
    """
    Calls `report` with each new status, and offers the board's devices to `devices`.

    The first devices are found at once: a node status without their labels would take DaemonSets' pods away.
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
        with contextlib.suppress(OSError, ValueError):  # Then at the next look.
            self._set_devices(*self._scan())

    async def run(self) -> None:
        """Look until cancelled."""
        while True:
            await self.check_health()
            for _ in range(round(HEALTH_SECONDS / DEVICE_SECONDS)):
                await asyncio.sleep(DEVICE_SECONDS)
                await self.check_devices()

    async def check_health(self) -> None:
        """Take one reading."""
        try:
            sample = await self._threads.run("health", self._sensors.read, patience=HANGING_SECONDS)
        except TimeoutError:
            hanging = {
                "DiskErrors": (True, "DiskNotResponding", "the disk does not answer; see journalctl -k")
            }
            self._status = self._status._replace(conditions={**self._status.conditions, **hanging})
        except (OSError, ValueError) as error:
            log.warning("cannot read the board's health: %s", error)
        else:
            self._states = {
                kind: advance(CHECKS[kind], state, sample=sample) for kind, state in self._states.items()
            }
            self._status = self._status._replace(
                conditions=verdicts(self._states, sample), figures=figures(sample)
            )
        self._report(self._status)

    async def check_devices(self) -> None:
        """Look for devices if any may have come or gone."""
        marker = change_marker(self._files)
        if marker == self._marker:
            return
        try:
            self._set_devices(*await self._threads.run("devices", self._scan, patience=HANGING_SECONDS))
        except (OSError, ValueError) as error:  # One was unplugged while it was read.
            log.warning("cannot list the board's devices: %r", error)
        else:
            self._marker = marker

    def _scan(self) -> tuple[Sequence[Peripheral], Mapping[str, str]]:
        found = find_peripherals(self._files)
        return found, feature_labels(self._files, found)

    def _set_devices(self, found: Sequence[Peripheral], labels: Mapping[str, str]) -> None:
        inventory = {each.name: {"kind": each.kind, **each.attributes} for each in found}
        notes = {INVENTORY_ANNOTATION: msgspec.json.encode(inventory).decode(), **_firmware(self._files)}
        self._status = self._status._replace(labels=labels, annotations=notes)
        self._report(self._status)
        self._board_devices.offer(found, self._devices)


def _firmware(files: SystemFiles) -> dict[str, str]:
    """Return the annotation with the date of a Pi's boot loader, as rpi-eeprom-update names its releases."""
    try:
        built = files.path("/proc/device-tree/chosen/bootloader/build-timestamp").read_bytes()
    except OSError:
        return {}
    return {FIRMWARE_ANNOTATION: time.strftime("%Y-%m-%d", time.gmtime(int.from_bytes(built[:4])))}
