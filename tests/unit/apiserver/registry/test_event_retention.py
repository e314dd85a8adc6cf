"""Tests of the limits on the age and total size of the Events that the server keeps in memory."""

from edgekube.api.resource import Key
from edgekube.apiserver.registry.event_retention import EVENT_TTL_SECONDS, EventRetention


def test_event_flood_evicts_only_events_of_the_same_namespace():
    retention = EventRetention(limit=10 * 1000)
    assert not retention.add(Key("shop", "old"), 1, 1000)
    evicted = {}
    for number in range(2, 100):
        evicted |= retention.add(Key("flooded", str(number)), number, 1000)
    assert evicted == {Key("flooded", str(number)): number for number in range(2, 91)}


def test_expired_event_objects_are_deleted_when_the_next_event_is_created():
    now = [0.0]
    retention = EventRetention(clock=lambda: now[0])
    retention.add(Key("a", "old"), 1, 10)
    retention.add(Key("a", "repeated"), 2, 10)
    now[0] = EVENT_TTL_SECONDS / 2
    retention.add(Key("a", "repeated"), 3, 10)
    now[0] = EVENT_TTL_SECONDS
    assert retention.add(Key("a", "new"), 4, 10) == {Key("a", "old"): 1}


async def test_api_server_deletes_events_when_their_total_size_exceeds_the_memory_limit(api):
    path = "/api/v1/namespaces/default/events"
    node = {"involvedObject": {"kind": "Node", "name": "one"}, "metadata": {"generateName": "e"}}
    node["metadata"]["annotations"] = {"a": "x" * 250_000}
    for _ in range(80):
        await api.post(path, node)
    remaining = (await api.get(path))["items"]
    assert 30 < len(remaining) < 35
