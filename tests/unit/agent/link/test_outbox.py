"""Test the outbox, which resends the newest reports until confirmed, and the event rate limit."""

from edgekube.agent.link.event_rate_limit import BURST, REPEAT_SECONDS, WINDOW_SECONDS, EventRateLimit
from edgekube.agent.link.outbox import EVENT_BATCH_SECONDS, FIRST_RETRY_SECONDS, Outbox
from edgekube.agent.state.reporter import NodeEvent
from edgekube.api.resource import Key
from edgekube.protocol.wire import MessageKind


def test_agent_sends_only_the_newest_of_several_queued_status_updates_for_a_pod():
    outbox = Outbox()
    for number in range(10):
        outbox.put("pod", MessageKind.POD_STATUS, number)
    assert outbox.due(0) == ("pod",)
    assert outbox.get("pod").body == 9


def test_agent_resends_a_pod_status_with_backoff_until_the_server_acknowledges_it():
    outbox = Outbox()
    outbox.put("pod", MessageKind.POD_STATUS, 1)
    outbox.sent("pod", 1, now=0)
    assert outbox.due(FIRST_RETRY_SECONDS - 1) == ()
    assert outbox.due(FIRST_RETRY_SECONDS) == ("pod",)
    outbox.sent("pod", 2, now=FIRST_RETRY_SECONDS)
    assert outbox.next_due() == 3 * FIRST_RETRY_SECONDS
    outbox.confirm([2])
    assert (len(outbox), outbox.next_due()) == (0, None)


def test_acknowledgment_of_an_old_pod_status_does_not_stop_the_agent_from_sending_a_newer_status():
    outbox = Outbox()
    outbox.put("pod", MessageKind.POD_STATUS, "old")
    outbox.sent("pod", 1, now=0)
    outbox.put("pod", MessageKind.POD_STATUS, "new")
    outbox.confirm([1])
    assert outbox.due(0) == ("pod",)


def test_agent_resends_its_latest_status_reports_to_a_new_server():
    outbox = Outbox()
    for slot, retain in (("pod", True), ("event", False)):
        outbox.put(slot, MessageKind.EVENT, slot, retain=retain)
        outbox.sent(slot, 1, now=0)
    outbox.confirm([1])
    outbox.resend(everything=False)
    assert len(outbox) == 0
    outbox.resend(everything=True)
    assert outbox.due(0) == ("pod",)


def test_agent_does_not_resend_an_unchanged_pod_status_that_the_server_has_confirmed():
    outbox = Outbox()
    outbox.put("pod", MessageKind.POD_STATUS, "same", retain=True)
    outbox.sent("pod", 1, now=0)
    outbox.confirm([1])
    outbox.put("pod", MessageKind.POD_STATUS, "same", retain=True)
    assert len(outbox) == 0


def event(message="m", name="a"):
    return NodeEvent("v1/pods", Key("default", name), name, "Warning", "BackOff", message)


def test_agent_counts_repeats_of_a_kubernetes_event_and_delays_sending_them():
    now = [1000.0]
    limiter = EventRateLimit(lambda: now[0])
    report, wait = limiter.count_event(event())
    assert (report.count, wait) == (1, 0)
    now[0] += 1
    assert limiter.count_event(event())[1] == REPEAT_SECONDS - 1
    now[0] += 1
    report, wait = limiter.count_event(event())
    assert (report.count, wait) == (3, REPEAT_SECONDS - 2)
    now[0] += REPEAT_SECONDS + WINDOW_SECONDS
    assert limiter.count_event(event())[0].count == 1


def test_backward_clock_jump_does_not_make_the_agent_hold_back_kubernetes_events():
    now = [100_000.0]
    limiter = EventRateLimit(lambda: now[0])
    limiter.count_event(event())
    now[0] -= 86400
    assert limiter.count_event(event())[1] == 0
    assert limiter.count_event(event("m2"))[1] == 0


def test_kubernetes_events_are_rate_limited_separately_for_each_involved_object():
    limiter = EventRateLimit(lambda: 1000.0)
    results = [limiter.count_event(event(f"m{number}")) for number in range(100)]
    assert sum(h is not None for h in results) == BURST
    assert limiter.dropped == 100 - BURST
    assert limiter.count_event(event(name="b")) is not None


def test_agent_sends_kubernetes_events_with_its_next_pod_status_or_after_the_batching_delay():
    outbox = Outbox()
    outbox.put("event", MessageKind.EVENT, 1, due=5.0)
    outbox.put("event", MessageKind.EVENT, 2, due=5.1)
    assert (outbox.due(5.1), outbox.next_due()) == ((), 5.0 + EVENT_BATCH_SECONDS)
    assert outbox.due(5.0 + EVENT_BATCH_SECONDS) == ("event",)
    outbox.put("pod", MessageKind.POD_STATUS, 1)
    assert set(outbox.due(5.1)) == {"pod", "event"}
