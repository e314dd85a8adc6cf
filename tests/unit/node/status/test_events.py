"""Test the node events that `kubectl describe node` shows."""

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
def test_node_condition_changes_record_events(before, after, reasons):
    events = list(condition_events("pi", conditions(**before), conditions(**after)))
    assert events == [(reason, f"Node pi status is now: {reason}") for reason in reasons]


@pytest.mark.parametrize(
    ("last_boot", "events"), [("", ["Starting"]), ("b1", ["Starting"]), ("b0", ["Starting", "Rebooted"])]
)
def test_changed_boot_id_records_rebooted_event(last_boot, events):
    assert [reason for reason, _ in startup_events("pi", "b1", last_boot)] == events


@pytest.mark.looptime
async def test_agent_startup_records_starting_and_node_ready_events(harness):
    harness.start()
    await harness.until(lambda: "NodeReady" in harness.reporter.reasons())
    assert harness.reporter.reasons()[0] == "Starting"
