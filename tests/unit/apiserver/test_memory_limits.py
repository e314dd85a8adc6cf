"""Tests that the limits on objects, requests and watches count the memory that the server really holds."""

import asyncio
import struct
import tracemalloc
from contextlib import contextmanager
from types import SimpleNamespace

import msgspec
import pytest
from multidict import MultiDict

from edgekube.api.edge.pushed_images import short_image_name
from edgekube.api.kinds.coordination_v1 import LEASES
from edgekube.api.kinds.core_v1 import CONFIG_MAPS, PODS
from edgekube.api.resource import Key
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.user import MASTERS, User
from edgekube.apiserver.cache import SelectableField, entry_decoder, watch_caches
from edgekube.apiserver.cache.watch_stream import close
from edgekube.apiserver.dialer import service_dialer
from edgekube.apiserver.kubelet.pod_streams import PodStreamHandler
from edgekube.apiserver.registry import registry
from edgekube.apiserver.serving import responses
from edgekube.apiserver.store.base import Record
from edgekube.apiserver.streams import handler as stream_handler
from edgekube.client.control import informer
from tests.support.apiserver.connections import MAPS

pytestmark = pytest.mark.attack("user", "exhausts the server's memory with objects, requests or watches")

MB = 10**6
SIZE = 150_000
DEFAULT = "/api/v1/namespaces/default"
PROTOBUF = "application/vnd.kubernetes.protobuf"
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io"
KEYS = {f"k{number}": "ab" for number in range(1000)}


@contextmanager
def traced():
    """Yield a function that returns the current and the highest number of bytes that the block allocated."""
    tracemalloc.start()
    try:
        yield tracemalloc.get_traced_memory
    finally:
        tracemalloc.stop()


def config_map(name, size):
    return {"metadata": {"name": name}, "data": {"a": "x" * size}}


def record(value):
    return Record(key="k", value=value, revision=1, create_revision=1)


def caches_of(api):
    return api.server.services.registry.storage.caches


@pytest.mark.parametrize(
    ("resource", "meta", "spec"),
    [
        (CONFIG_MAPS, {}, {}),
        (CONFIG_MAPS, {"labels": KEYS}, {}),
        (CONFIG_MAPS, {"annotations": {"a": "x" * 50_000 + "\N{GRINNING FACE}"}}, {}),
        (CONFIG_MAPS, {"annotations": {"a": "{[," * 20_000}}, {}),
        (LEASES, {"annotations": KEYS}, {}),
        (PODS, {}, {"containers": [{"name": "a", "image": "a", "args": ["ab"] * 1000}]}),
        (PODS, {}, {"volumes": [{"name": "v", "projected": {"sources": [{}] * 1000}}]}),
    ],
)
async def test_object_counts_as_its_cache_entry_and_its_decoded_form(api, account, resource, meta, spec):
    before = caches_of(api).bytes_in("default")
    body = {"metadata": {"name": "a", **meta}, "spec": {"containers": [{"name": "a", "image": "a"}], **spec}}
    await api.post(resource.path("default"), body)
    value = (await api.send("GET", resource.path("default", "a"))).body
    decode = entry_decoder()
    decoder = msgspec.json.Decoder(resource.type)
    with traced() as memory:
        _copies = (decode(record(value)), decoder.decode(value))
        held, _ = memory()
    # The server's estimate assumes pointers of 8 bytes.
    factor = 5 * 8 // struct.calcsize("P")
    assert held < caches_of(api).bytes_in("default") - before < factor * held + 16_000


async def test_patches_cannot_add_values_without_limit(api, monkeypatch):
    monkeypatch.setattr(registry, "OBJECT_VALUES", 4000, raising=False)
    await api.post(MAPS, {"metadata": {"name": "a"}, "data": KEYS})
    status = await api.patch(f"{MAPS}/a", {"metadata": {"annotations": KEYS}}, code=413)
    assert "more than 4000 values" in status["message"]
    await api.patch(f"{MAPS}/a", {"data": {"other": ""}})


@pytest.mark.parametrize(
    ("method", "path", "body", "headers"),
    [
        ("GET", "", None, {"accept": PROTOBUF}),
        ("GET", "?includeObject=Object", None, {"accept": TABLE}),
        ("GET", "", None, {}),
        ("GET", "/a", None, {}),
        ("DELETE", "?dryRun=All", None, {}),
        ("PATCH", "/a?dryRun=All", {}, {"content_type": "application/merge-patch+json"}),
        ("POST", "?dryRun=All", msgspec.json.encode(config_map("c", SIZE)), {}),
    ],
    ids=["protobuf", "table", "list", "get", "deletecollection", "patch", "create"],
)
async def test_concurrent_requests_do_not_each_hold_a_copy(api, monkeypatch, method, path, body, headers):
    monkeypatch.setattr("edgekube.apiserver.flowcontrol.working_memory.LANE_BYTES", 4 * SIZE)
    for name in "ab":
        await api.post(MAPS, config_map(name, SIZE))

    async def send():
        response = await api.send(method, MAPS + path, body, **headers)
        await asyncio.sleep(0)  # Closing a connection takes this long.
        assert response.length > SIZE

    await send()
    with traced() as memory:
        await asyncio.gather(*(send() for _ in range(24)))
        assert memory()[1] < 20 * SIZE


async def test_stuck_large_write_delays_only_writes_in_its_namespace(api, store, monkeypatch):
    put = store.put
    stuck = asyncio.Event()
    release = asyncio.Event()

    async def slow_put(key, *arguments, **options):
        if key.endswith("/stuck"):
            stuck.set()
            await release.wait()
        return await put(key, *arguments, **options)

    await api.post(MAPS, config_map("a", 1))
    monkeypatch.setattr(store, "put", slow_put)
    write = asyncio.create_task(api.post(MAPS, config_map("stuck", MB)))
    await stuck.wait()
    await api.get(MAPS)
    await api.post("/api/v1/namespaces/kube-public/configmaps", config_map("a", MB))
    monkeypatch.setattr("edgekube.apiserver.flowcontrol.working_memory.WAIT_SECONDS", 0)
    assert "earlier large requests" in (await api.post(MAPS, config_map("b", 1), code=429))["message"]
    release.set()
    await write
    await api.post(MAPS, config_map("b", 1))


async def test_histories_of_all_kinds_share_one_limit_that_counts_labels(api, monkeypatch):
    monkeypatch.setattr(watch_caches, "ALL_HISTORY_BYTES", MB // 2, raising=False)
    monkeypatch.setattr(watch_caches, "HISTORY_CHECK_BYTES", 1, raising=False)
    for kind in ("configmaps", "secrets", "serviceaccounts"):
        await api.post(f"{DEFAULT}/{kind}", {"metadata": {"name": "a", "labels": KEYS}})
        await api.delete(f"{DEFAULT}/{kind}/a")
        await api.get(f"{DEFAULT}/{kind}")
    kept = [event for _, cache in caches_of(api) for event in cache._history if event.entry.name == "a"]
    assert 0 < len(kept) < 3


async def test_stalled_watches_share_one_limit_and_a_reading_watch_continues(api, monkeypatch):
    monkeypatch.setattr(watch_caches, "BACKLOG_CHECK_BYTES", MB, raising=False)
    reading = await api.watch(f"{MAPS}?watch=true")
    initial = "sendInitialEvents=true&allowWatchBookmarks=true&resourceVersionMatch=NotOlderThan"
    stalled = []
    for name in "abcdefgh":
        await api.post(MAPS, config_map(name, MB // 4))
        assert (await anext(reading))[0].type == "ADDED"
        stalled.append(await api.watch(f"{MAPS}/{name}?watch=true&{initial}"))
        await api.put(f"{MAPS}/{name}", config_map(name, 1))
        assert (await anext(reading))[0].type == "MODIFIED"
    first_events = [(await anext(each))[0] for each in stalled]
    assert {each.type for each in first_events} == {"ERROR", "ADDED"}
    assert sum(len(each.raw) for each in first_events) < 1.1 * MB
    for each in (reading, *stalled):
        await close(each)


@pytest.mark.parametrize("accept", [TABLE, f"{PROTOBUF};as=PartialObjectMetadata;v=v1;g=meta.k8s.io"])
async def test_unread_summary_of_an_object_counts_as_the_whole_object(api, accept):
    await api.post(MAPS, config_map("a", MB))
    events = await api.watch(f"{MAPS}?watch=true", accept=accept)
    batch = await anext(events)
    await close(events)
    assert len(batch[0].frame) < MB < responses.held_bytes(batch)


async def test_idle_watch_of_one_workload_does_not_keep_its_last_event(api):
    path = "/apis/apps/v1/namespaces/default/daemonsets"
    labels = {"app": "a"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "a", "image": "a"}]}}
    template["spec"]["containers"][0]["args"] = ["x" * MB]
    spec = {"selector": {"matchLabels": labels}, "template": template}
    await api.post(path, {"metadata": {"name": "a"}, "spec": spec})
    events = await api.watch(f"{path}?watch=true&fieldSelector=metadata.name=a")
    with traced() as memory:
        assert len((await anext(events))[0].frame) > MB
        waiting = asyncio.ensure_future(anext(events))
        await asyncio.sleep(0)
        held, _ = memory()
    await api.delete(f"{path}/a")
    assert (await waiting)[0].type == "DELETED"
    await close(events)
    assert held < MB // 2


async def test_log_stream_does_not_keep_a_copy_of_its_pod(api, account, monkeypatch):
    containers = [{"name": name, "image": "a", "args": ["x" * MB]} for name in "ab"]
    meta = {"name": "a", "annotations": {"kubectl.kubernetes.io/default-container": "b", "a": "x" * 200_000}}
    await api.post(
        f"{DEFAULT}/pods", {"metadata": meta, "spec": {"nodeName": "pi", "containers": containers}}
    )

    async def relay(_request, pod, stream_request, _gateway):
        return pod.spec.node_name, stream_request.container, memory()[0]

    monkeypatch.setitem(stream_handler.KINDS, "log", relay)
    monkeypatch.setattr(stream_handler, "charge_stream", lambda *_: None)
    request = Request(method="GET", path=f"{DEFAULT}/pods/a/log", user=User("admin", (MASTERS,)))
    streams = PodStreamHandler(api.server.handler, object())
    for _ in range(2):  # The first request creates the decoders.
        with traced() as memory:
            node, container, held = await streams.serve(SimpleNamespace(query=MultiDict()), request)
    assert (node, container) == ("pi", "b")
    assert held < 100_000


async def test_proxy_does_not_keep_a_copy_of_a_service_while_it_probes_the_pods(api, monkeypatch):
    ports = [{"name": f"p{number}", "port": number + 1} for number in range(1000)]
    await api.post(f"{DEFAULT}/services", {"metadata": {"name": "a"}, "spec": {"ports": ports}})
    endpoint_slice = {
        "metadata": {"name": "a", "labels": {"kubernetes.io/service-name": "a"}},
        "addressType": "IPv4",
        "ports": ports[:1],
        "endpoints": [{"addresses": [f"10.42.0.{number}"]} for number in (2, 3)],
    }
    await api.post("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", endpoint_slice)
    held = []

    async def probe(_address, _port):
        held.append(memory()[0])
        return True

    monkeypatch.setattr(service_dialer, "_accepts_connections", probe)
    dialer = service_dialer.ServiceDialer(api.server.services.registry.storage, None)
    for _ in range(2):  # The first request loads the caches.
        with traced() as memory:
            assert (await dialer.find("default", "a", "p0")).port == 1
    assert held[-1] < 100_000


def test_large_list_item_is_written_in_small_pieces():
    parts = [b"a" * 1000, b"b", b"c" * 1000, b"d" * 1000]
    pieces = list(responses._body_pieces(responses.Response(body=parts), 100))
    assert b"".join(pieces) == b",".join(parts)
    assert max(map(len, pieces)) <= 200


def test_long_texts_of_deleted_objects_do_not_stay_in_memory():
    decode = entry_decoder({"type": SelectableField("type")})
    with traced() as memory:
        for letter in "abcdefgh":
            decode(record(msgspec.json.encode({"metadata": {}, "type": letter * 50_000})))
            short_image_name(letter * 50_000)
        assert memory()[0] < 100_000


def test_informer_does_not_keep_deleted_pods(monkeypatch):
    monkeypatch.setattr(informer, "PAGE_SIZE", 0)
    pods = informer.Informer(None, PODS)
    pod = {"spec": {"containers": []}}
    with traced() as memory:
        pods.set(
            msgspec.convert({**pod, "metadata": {"name": "a", "annotations": {"a": "x" * MB}}}, PODS.type)
        )
        pods.delete(Key("", "a"))
        assert memory()[0] < MB
