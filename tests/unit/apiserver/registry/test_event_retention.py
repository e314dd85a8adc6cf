"""Events are kept in memory: not for ever, and not more than a few megabytes."""

from edgekube.api.resource import Key
from edgekube.apiserver.registry.event_retention import EVENT_SECONDS, OVERHEAD_BYTES, EventRetention


def test_whoever_floods_a_namespace_displaces_only_what_is_there():
    retention = EventRetention(limit=10 * (1000 + OVERHEAD_BYTES))
    assert not retention.add(Key("shop", "old"), 1, 1000)
    gone = {}
    for number in range(2, 100):
        gone |= retention.add(Key("flooded", str(number)), number, 1000)
    assert gone == {Key("flooded", str(number)): number for number in range(2, 91)}


def test_expired_events_go_with_the_next_one():
    now = [0.0]
    retention = EventRetention(clock=lambda: now[0])
    retention.add(Key("a", "old"), 1, 10)
    retention.add(Key("a", "repeated"), 2, 10)
    now[0] = EVENT_SECONDS / 2
    retention.add(Key("a", "repeated"), 3, 10)
    now[0] = EVENT_SECONDS
    assert retention.add(Key("a", "new"), 4, 10) == {Key("a", "old"): 1}


async def test_the_server_deletes_them(api):
    path = "/api/v1/namespaces/default/events"
    node = {"involvedObject": {"kind": "Node", "name": "one"}, "metadata": {"generateName": "e"}}
    node["metadata"]["annotations"] = {"a": "x" * 250_000}
    for _ in range(80):
        await api.post(path, node)
    kept = (await api.get(path))["items"]
    assert 60 < len(kept) < 70
