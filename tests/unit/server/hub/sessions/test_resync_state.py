"""Tests for the transitions of the hub's resync state machine."""

import pytest

from edgekube.protocol.wire import Resync, UsedServices
from edgekube.server.hub.sessions import resync_state
from edgekube.server.hub.sessions.resync_state import NodeSync, SyncAction, SyncState

REQUEST = Resync({"v1/pods/default/a": "1"}, b"", UsedServices(None))
LATER_REQUEST = Resync({"v1/pods/default/a": "2"}, b"", UsedServices(None))

UNSYNCED = NodeSync()
SNAPSHOT_DUE = NodeSync(state=SyncState.SNAPSHOT_DUE, request=REQUEST)
SYNCED = NodeSync(state=SyncState.SYNCED)
RESYNC_DUE = NodeSync(state=SyncState.RESYNC_DUE, request=REQUEST)
ALL_STATES = [UNSYNCED, SNAPSHOT_DUE, SYNCED, RESYNC_DUE]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (UNSYNCED, SyncState.SNAPSHOT_DUE),
        (SNAPSHOT_DUE, SyncState.SNAPSHOT_DUE),
        (SYNCED, SyncState.RESYNC_DUE),
        (RESYNC_DUE, SyncState.RESYNC_DUE),
    ],
)
def test_resync_request_from_a_node_replaces_its_earlier_request_and_schedules_a_full_resync(before, after):
    assert resync_state.resync_requested(before, LATER_REQUEST) == NodeSync(
        state=after, request=LATER_REQUEST
    )


@pytest.mark.parametrize("before", [SNAPSHOT_DUE, RESYNC_DUE])
def test_server_clears_the_resync_request_of_a_node_after_sending_the_full_state(before):
    assert resync_state.snapshot_sent(before) == SYNCED


@pytest.mark.parametrize(
    ("before", "after"),
    [(UNSYNCED, UNSYNCED), (SNAPSHOT_DUE, SNAPSHOT_DUE), (SYNCED, UNSYNCED), (RESYNC_DUE, SNAPSHOT_DUE)],
)
def test_server_stops_sending_updates_to_a_disconnected_node_but_keeps_its_resync_request(before, after):
    assert resync_state.connection_lost(before) == after


@pytest.mark.parametrize("before", ALL_STATES)
def test_pending_resync_request_is_discarded_when_node_is_deleted_or_server_starts_a_new_session(before):
    assert resync_state.node_deleted(before) == UNSYNCED
    assert resync_state.epoch_started(before) == UNSYNCED


def test_server_resets_the_acknowledged_sequence_numbers_of_a_node_only_for_a_new_session():
    sync = NodeSync(state=SyncState.SYNCED, required_ack=7, last_ack=5)
    assert resync_state.node_deleted(sync) == NodeSync(required_ack=7, last_ack=5)
    assert resync_state.connection_lost(sync) == NodeSync(required_ack=7, last_ack=5)
    assert resync_state.epoch_started(sync) == NodeSync(required_ack=0, last_ack=0)


@pytest.mark.parametrize(
    ("sync", "without_changes", "with_changes"),
    [
        (UNSYNCED, SyncAction.NOTHING, SyncAction.NOTHING),
        (SNAPSHOT_DUE, SyncAction.SEND_SNAPSHOT, SyncAction.SEND_SNAPSHOT),
        (SYNCED, SyncAction.NOTHING, SyncAction.SEND_CHANGES),
        (RESYNC_DUE, SyncAction.SEND_SNAPSHOT, SyncAction.SEND_SNAPSHOT),
    ],
)
def test_server_sends_objects_only_to_an_existing_node_that_is_synced_or_has_requested_a_resync(
    sync, without_changes, with_changes
):
    plan = resync_state.plan
    assert plan(sync, node_exists=True, node_is_pending=False, has_changes=False) is without_changes
    assert plan(sync, node_exists=True, node_is_pending=False, has_changes=True) is with_changes
    assert plan(sync, node_exists=False, node_is_pending=False, has_changes=True) is SyncAction.NOTHING


@pytest.mark.parametrize(
    ("sync", "action"),
    [
        (SNAPSHOT_DUE, SyncAction.POSTPONE),
        (RESYNC_DUE, SyncAction.POSTPONE),
        (SYNCED, SyncAction.SEND_CHANGES),
    ],
)
def test_full_resync_of_a_node_waits_for_the_broadcast_of_its_node_object_but_updates_do_not(sync, action):
    assert resync_state.plan(sync, node_exists=True, node_is_pending=True, has_changes=True) is action


@pytest.mark.parametrize(
    ("before", "is_probed"), [(UNSYNCED, False), (SNAPSHOT_DUE, False), (SYNCED, True), (RESYNC_DUE, True)]
)
def test_server_treats_an_acknowledgment_from_a_node_as_overdue_after_ten_seconds(before, is_probed):
    sync = resync_state.objects_sent(before, 3, now=100)
    assert not resync_state.is_ack_overdue(sync, 109)
    assert resync_state.is_ack_overdue(sync, 110) is is_probed


def test_server_stops_waiting_for_acknowledgment_once_the_node_acknowledges_the_last_message():
    sync = resync_state.ack_received(resync_state.objects_sent(SYNCED, 3, now=100), 2)
    assert resync_state.is_ack_overdue(sync, 200)
    sync = resync_state.ack_received(sync, 3)
    assert not resync_state.is_ack_overdue(sync, 200)
    assert resync_state.ack_received(sync, 1).last_ack == 3


def test_server_doubles_its_timeout_for_acknowledgments_from_a_node_up_to_a_limit():
    sync = SYNCED
    for expected in (20, 40, 80, 160, 300, 300):
        sync = resync_state.probe_sent(sync)
        assert sync.ack_timeout_seconds == expected
    assert resync_state.ack_received(sync, 1).ack_timeout_seconds == 10
