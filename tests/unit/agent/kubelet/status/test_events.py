"""Test the node events that `kubectl describe node` shows."""

import asyncio
import errno
from unittest.mock import Mock

import pytest

from edgekube.agent.kubelet.status.events import condition_events
from edgekube.api.types import core_v1
from edgekube.lib.filesystem.checked import StateFile


def conditions(**found):
    return tuple(core_v1.NodeCondition(type=kind, status=str(value)) for kind, value in found.items())


@pytest.mark.parametrize(
    ("before", "after", "reasons"),
    [
        ({}, {"MemoryPressure": False, "Ready": False}, ["NodeHasSufficientMemory", "NodeNotReady"]),
        ({"Ready": False}, {"Ready": True}, ["NodeReady"]),
        (
            {"Ready": True, "DiskPressure": False},
            {"Ready": True, "DiskPressure": True},
            ["NodeHasDiskPressure"],
        ),
        ({"NetworkUnavailable": True}, {"NetworkUnavailable": False}, []),
    ],
)
def test_node_condition_changes_record_events(before, after, reasons):
    events = list(condition_events("pi", conditions(**before), conditions(**after)))
    assert events == [(reason, f"Node pi status is now: {reason}") for reason in reasons]


async def reboot_events(harness, boot_id):
    """Run an agent in the boot with this ID, and return the number of Rebooted events so far."""
    harness.board.set_facts(boot_id=boot_id)
    harness.start()
    await asyncio.sleep(5)
    await harness.stop()
    return harness.reporter.reasons().count("Rebooted")


@pytest.mark.looptime
async def test_changed_boot_id_records_rebooted_event(harness):
    assert [await reboot_events(harness, boot_id) for boot_id in ("a", "a", "b", "b")] == [0, 0, 1, 1]


@pytest.mark.looptime
async def test_rebooted_event_is_not_repeated_while_the_disk_is_read_only(harness, monkeypatch):
    await reboot_events(harness, "a")
    with monkeypatch.context() as patch:
        patch.setattr(StateFile, "save", Mock(side_effect=OSError(errno.EROFS, "read-only")))
        await reboot_events(harness, "b")
    assert await reboot_events(harness, "b") == 1


@pytest.mark.looptime
async def test_agent_startup_records_starting_and_node_ready_events(harness):
    harness.start()
    await harness.until(lambda: "NodeReady" in harness.reporter.reasons())
    assert harness.reporter.reasons()[0] == "Starting"
