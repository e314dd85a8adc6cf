"""Tests the object cache and its change handlers."""

from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.object_cache import ObjectCache


def test_failing_cache_handler_does_not_affect_other_handlers(caplog):
    cache = ObjectCache()
    seen = []

    def failing_handler(_old, new):
        if new is not None and new.metadata.name == "bad":
            raise ValueError("unreadable")

    cache.subscribe(failing_handler)
    cache.subscribe(lambda old, new: seen.append((new or old).metadata.name))
    for name in ("bad", "good"):
        cache.set(core_v1.ConfigMap(metadata=meta_v1.ObjectMeta(namespace="a", name=name)))
    assert seen == ["bad", "good"]
    assert "change-handler cannot process ConfigMap a/bad" in caplog.text
    cache.subscribe(failing_handler)
    assert cache.get(Key("a", "bad"))
