"""What people read of a node in `kubectl describe node`."""

import pytest

from edgekube.api.types import core_v1
from edgekube.node.status.events import condition_events, startup_events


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
def test_conditions_that_changed(before, after, reasons):
    told = list(condition_events("pi", conditions(**before), conditions(**after)))
    assert told == [(reason, f"Node pi status is now: {reason}") for reason in reasons]


@pytest.mark.parametrize(
    ("last_boot", "told"), [("", ["Starting"]), ("b1", ["Starting"]), ("b0", ["Starting", "Rebooted"])]
)
def test_a_reboot_is_told(last_boot, told):
    assert [reason for reason, _ in startup_events("pi", "b1", last_boot)] == told


@pytest.mark.looptime
async def test_an_agent_that_starts_is_heard_of(rig):
    rig.start()
    await rig.until(lambda: "NodeReady" in rig.notes.reasons())
    assert rig.notes.reasons()[0] == "Starting"
