"""The cache and its handlers."""

from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.control.object_cache import ObjectCache


def test_an_object_that_a_handler_cannot_read_stops_nobody(caplog):
    cache = ObjectCache()
    seen = []

    def picky(_old, new):
        if new is not None and new.metadata.name == "bad":
            raise ValueError("unreadable")

    cache.subscribe(picky)
    cache.subscribe(lambda old, new: seen.append((new or old).metadata.name))
    for name in ("bad", "good"):
        cache.set(core_v1.ConfigMap(metadata=meta_v1.ObjectMeta(namespace="a", name=name)))
    assert seen == ["bad", "good"]
    assert "ConfigMap a/bad cannot be followed" in caplog.text
    cache.subscribe(picky)
    assert cache.get(Key("a", "bad"))
