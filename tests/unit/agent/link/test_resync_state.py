"""The transitions of the agent's resync state machine, and its rules for epochs and sequence numbers."""

import pytest

from edgekube.agent.link.resync_state import (
    MessagePlan,
    ResyncEvent,
    ResyncState,
    RetryPlan,
    is_stale,
    plan_message,
    plan_retry,
    position_of,
    transition,
)
from edgekube.protocol.sequence import ReceiveResult
from edgekube.protocol.wire import VERSION, Envelope, MessageKind

IN_SYNC = ResyncState.IN_SYNC
REQUEST_DUE = ResyncState.REQUEST_DUE
AWAITING_SNAPSHOT = ResyncState.AWAITING_SNAPSHOT

CONTINUE = MessagePlan(needs_resync=False, repeat_reports=False)
RESYNC = MessagePlan(needs_resync=True, repeat_reports=False)
REPEAT = MessagePlan(needs_resync=False, repeat_reports=True)
RESYNC_AND_REPEAT = MessagePlan(needs_resync=True, repeat_reports=True)


def message(epoch, seq=1, kind=MessageKind.OBJECTS):
    return Envelope(VERSION, epoch, seq, kind, b"")


@pytest.mark.parametrize(
    ("before", "event", "after"),
    [
        (IN_SYNC, ResyncEvent.RESYNC_NEEDED, REQUEST_DUE),
        (IN_SYNC, ResyncEvent.SNAPSHOT_COMPLETE, IN_SYNC),
        (IN_SYNC, ResyncEvent.TIMED_OUT, IN_SYNC),
        (REQUEST_DUE, ResyncEvent.RESYNC_NEEDED, REQUEST_DUE),
        (REQUEST_DUE, ResyncEvent.REQUEST_SENT, AWAITING_SNAPSHOT),
        (REQUEST_DUE, ResyncEvent.TIMED_OUT, REQUEST_DUE),
        (AWAITING_SNAPSHOT, ResyncEvent.RESYNC_NEEDED, REQUEST_DUE),
        (AWAITING_SNAPSHOT, ResyncEvent.SNAPSHOT_COMPLETE, IN_SYNC),
        (AWAITING_SNAPSHOT, ResyncEvent.TIMED_OUT, REQUEST_DUE),
    ],
)
def test_each_event_moves_the_resync_state_machine_of_the_agent_to_the_expected_state(before, event, after):
    assert transition(before, event) is after


def test_agent_still_requests_a_needed_resync_when_the_previous_resync_completes():
    state = transition(AWAITING_SNAPSHOT, ResyncEvent.RESYNC_NEEDED)
    state = transition(state, ResyncEvent.SNAPSHOT_COMPLETE)
    assert state is REQUEST_DUE
    state = transition(state, ResyncEvent.REQUEST_SENT)
    assert transition(state, ResyncEvent.SNAPSHOT_COMPLETE) is IN_SYNC


@pytest.mark.parametrize(
    ("before", "after", "accept_stale"), [(5, 10, False), (20, 40, False), (40, 60, True), (60, 60, True)]
)
def test_agent_accepts_outdated_server_messages_only_after_resync_retries_reach_maximum_backoff(
    before, after, accept_stale
):
    assert plan_retry(before) == RetryPlan(timeout_seconds=after, accept_stale=accept_stale)


@pytest.mark.parametrize(
    ("result", "expected"), [(ReceiveResult.ACCEPT, CONTINUE), (ReceiveResult.GAP, RESYNC)]
)
def test_agent_resyncs_within_a_server_session_only_after_a_gap_in_message_sequence_numbers(result, expected):
    assert plan_message(message("a.1"), result, is_first=False, hub_epoch="a.1") == expected


def test_connected_agent_resyncs_and_resends_its_statuses_when_the_server_starts_a_new_session():
    plan = plan_message(message("a.2"), ReceiveResult.NEW_EPOCH, is_first=False, hub_epoch="a.1")
    assert plan == RESYNC_AND_REPEAT


@pytest.mark.parametrize(
    ("kind", "previous_epoch", "expected"),
    [
        pytest.param(MessageKind.OBJECTS, "", CONTINUE, id="snapshot after the agent started"),
        pytest.param(MessageKind.OBJECTS, "a.1", CONTINUE, id="snapshot from the same hub"),
        pytest.param(MessageKind.OBJECTS, "b.1", REPEAT, id="snapshot from another hub"),
        pytest.param(MessageKind.HELLO, "", RESYNC_AND_REPEAT, id="hello after the agent started"),
        pytest.param(MessageKind.HELLO, "a.1", RESYNC, id="hello from the same hub"),
        pytest.param(MessageKind.HELLO, "b.1", RESYNC_AND_REPEAT, id="hello from another hub"),
    ],
)
def test_newly_connected_agent_resyncs_again_only_if_the_server_starts_by_announcing_itself(
    kind, previous_epoch, expected
):
    envelope = message("a.1", kind=kind)
    assert (
        plan_message(envelope, ReceiveResult.NEW_EPOCH, is_first=True, hub_epoch=previous_epoch) == expected
    )


@pytest.mark.parametrize(
    ("epoch", "seq", "expected"),
    [
        ("a.2", 6, False),
        ("a.2", 5, True),
        ("a.2", 4, True),
        ("a.1", 99, True),
        ("a", 99, True),
        ("a.10", 1, False),
        ("b.1", 1, False),
    ],
)
def test_agent_treats_a_message_as_stale_if_it_already_has_a_newer_message_from_that_server(
    epoch, seq, expected
):
    position = position_of(message(epoch, seq))
    assert is_stale(position, position_of(message("a.2", 5))) is expected
    assert not is_stale(position, None)
