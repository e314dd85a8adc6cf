"""Tests of Table and PartialObjectMetadata responses, and of the table cells for each kind."""

import tracemalloc
from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from edgekube.api.kinds.core_v1 import EVENTS, NODES, PERSISTENT_VOLUMES, PODS, SERVICES
from edgekube.apiserver.printers import PRINTERS, printer_of
from edgekube.lib.clock import format_time
from edgekube.lib.formats.duration import format_age
from tests.support.pods import pod_manifest

NOW = datetime(2026, 1, 1, tzinfo=UTC)
MAPS = "/api/v1/namespaces/default/configmaps"
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json"
PARTIAL = "application/json;as=PartialObjectMetadata{};v=v1;g=meta.k8s.io"


def ago(**delta):
    return format_time(NOW - timedelta(**delta))


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (-5, "<invalid>"),
        (0, "0s"),
        (119, "119s"),
        (120, "2m"),
        (150, "2m30s"),
        (600, "10m"),
        (3 * 3600, "3h"),
        (3 * 3600 + 60, "3h1m"),
        (9 * 3600, "9h"),
        (49 * 3600, "2d1h"),
        (9 * 86400, "9d"),
        (800 * 86400, "2y70d"),
        (9 * 365 * 86400, "9y"),
    ],
)
def test_age_is_formatted_like_kubectl(seconds, text):
    assert format_age(seconds) == text


def pod(*states, phase="Running", inits=(), meta=None, **status):
    containers = [{"name": f"c{n}"} for n in range(len(states))]
    found = [{"name": f"c{n}", "restartCount": 0, **state} for n, state in enumerate(states)]
    spec = {"containers": containers, "initContainers": [{"name": f"i{n}"} for n in range(len(inits))]}
    status = {
        "phase": phase,
        "containerStatuses": found,
        "initContainerStatuses": [
            {"name": f"i{n}", "restartCount": 0, **state} for n, state in enumerate(inits)
        ],
        **status,
    }
    metadata = {"name": "p", "creationTimestamp": ago(minutes=5), **(meta or {})}
    return pod_manifest(spec=spec, status=status, with_kind=False, **metadata)


RUNNING = {"ready": True, "state": {"running": {}}}
READY = {"conditions": [{"type": "Ready", "status": "True"}]}
DONE = {"state": {"terminated": {"exitCode": 0, "reason": "Completed"}}}


@pytest.mark.parametrize(
    ("tree", "ready", "reason", "restarts"),
    [
        (pod(RUNNING, **READY), "1/1", "Running", "0"),
        (
            pod({"state": {"waiting": {"reason": "ContainerCreating"}}}, phase="Pending"),
            "0/1",
            "ContainerCreating",
            "0",
        ),
        (
            pod(
                {
                    "restartCount": 3,
                    "state": {"waiting": {"reason": "CrashLoopBackOff"}},
                    "lastState": {"terminated": {"finishedAt": ago(minutes=5)}},
                }
            ),
            "0/1",
            "CrashLoopBackOff",
            "3 (5m ago)",
        ),
        (pod({"state": {}}, inits=[{"state": {"running": {}}}, {}], phase="Pending"), "0/1", "Init:0/2", "0"),
        (
            pod({}, inits=[{"state": {"terminated": {"exitCode": 2}}}], phase="Pending"),
            "0/1",
            "Init:ExitCode:2",
            "0",
        ),
        (
            pod({}, inits=[{"state": {"waiting": {"reason": "ErrImagePull"}}}]),
            "0/1",
            "Init:ErrImagePull",
            "0",
        ),
        (pod(DONE, phase="Succeeded"), "0/1", "Completed", "0"),
        (pod(DONE, RUNNING), "1/2", "NotReady", "0"),
        (pod(DONE, RUNNING, **READY), "1/2", "Running", "0"),
        (
            pod({"state": {"terminated": {"exitCode": 1, "reason": "Error"}}}, phase="Failed"),
            "0/1",
            "Error",
            "0",
        ),
        (pod({"state": {"terminated": {"exitCode": 137, "signal": 9}}}), "0/1", "Signal:9", "0"),
        (pod(phase="Failed", reason="Evicted"), "0/0", "Evicted", "0"),
        (pod(RUNNING, meta={"deletionTimestamp": ago(seconds=1)}), "1/1", "Terminating", "0"),
    ],
)
def test_kubectl_get_row_for_a_pod_shows_readiness_and_status_and_restarts(tree, ready, reason, restarts):
    cells = printer_of(PODS).cells(tree, NOW)
    assert cells[:5] == ["p", ready, reason, restarts, "5m"]
    assert cells[5:] == ["<none>"] * 4


def test_kubectl_get_row_for_a_pod_counts_a_sidecar_as_a_container():
    tree = pod(RUNNING, inits=[{"started": True, **RUNNING}], **READY)
    tree["spec"]["initContainers"][0]["restartPolicy"] = "Always"
    assert printer_of(PODS).cells(tree, NOW)[1:3] == ["2/2", "Running"]


def test_kubectl_get_row_for_a_node_shows_status_and_roles_and_system_info():
    node = {
        "metadata": {
            "name": "n",
            "creationTimestamp": ago(days=3),
            "labels": {"node-role.kubernetes.io/control-plane": "", "node-role.kubernetes.io/worker": ""},
        },
        "spec": {"unschedulable": True},
        "status": {
            "conditions": [{"type": "Ready", "status": "True"}],
            "addresses": [{"type": "InternalIP", "address": "192.0.2.1"}],
            "nodeInfo": {
                "kubeletVersion": "v1",
                "osImage": "Debian",
                "kernelVersion": "6",
                "containerRuntimeVersion": "podman://4",
            },
        },
    }
    assert printer_of(NODES).cells(node, NOW) == [
        "n",
        "Ready,SchedulingDisabled",
        "control-plane,worker",
        "3d",
        "v1",
        "192.0.2.1",
        "<none>",
        "Debian",
        "6",
        "podman://4",
    ]
    assert printer_of(NODES).cells({"metadata": {"name": "n"}}, NOW)[1] == "Unknown"


def test_kubectl_get_row_for_a_service_shows_addresses_ports_and_selector():
    service = {
        "metadata": {"name": "s", "creationTimestamp": ago(seconds=3)},
        "spec": {
            "type": "LoadBalancer",
            "clusterIP": "10.43.0.7",
            "selector": {"b": "2", "a": "1"},
            "ports": [{"port": 80, "nodePort": 30080, "protocol": "TCP"}, {"port": 53, "protocol": "UDP"}],
        },
    }
    expected = ["s", "LoadBalancer", "10.43.0.7", "<pending>", "80:30080/TCP,53/UDP", "3s", "a=1,b=2"]
    assert printer_of(SERVICES).cells(service, NOW) == expected


def test_kubectl_get_row_for_an_event_shows_object_and_source_and_count():
    event = {
        "metadata": {"name": "e"},
        "type": "Warning",
        "reason": "Failed",
        "message": " no \n",
        "count": 4,
        "firstTimestamp": ago(hours=1),
        "lastTimestamp": ago(seconds=9),
        "source": {"component": "kubelet", "host": "n"},
        "involvedObject": {"kind": "Pod", "name": "p", "fieldPath": "spec"},
    }
    assert printer_of(EVENTS).cells(event, NOW) == [
        "9s",
        "Warning",
        "Failed",
        "pod/p",
        "spec",
        "kubelet, n",
        "no",
        "60m",
        4,
        "e",
    ]


def test_kubectl_get_row_for_a_persistent_volume_shows_capacity_access_modes_and_phase():
    volume = {
        "metadata": {"name": "v", "creationTimestamp": ago(seconds=3)},
        "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteMany", "ReadWriteOnce"]},
        "status": {"phase": "Available"},
    }
    cells = printer_of(PERSISTENT_VOLUMES).cells(volume, NOW)
    assert cells[:5] == ["v", "1Gi", "RWO,RWX", "", "Available"]


@pytest.mark.parametrize("resource", PRINTERS)
def test_every_kubectl_get_printer_fills_all_columns_for_an_empty_object(resource):
    printer = PRINTERS[resource]
    assert len(printer.cells({"metadata": {"name": "x"}}, NOW)) == len(printer.columns)


async def test_meta_v1_table_response_honors_the_include_object_option(api, config_map):
    await api.post(MAPS, config_map("a", x="1"))
    table = await api.get(MAPS, accept=TABLE)
    assert table["kind"] == "Table"
    assert [c["name"] for c in table["columnDefinitions"]] == ["Name", "Data", "Age"]
    (row,) = table["rows"]
    assert row["cells"][:2] == ["a", 1]
    assert row["object"]["kind"] == "PartialObjectMetadata"
    assert row["object"]["metadata"]["name"] == "a"
    (row,) = (await api.get(f"{MAPS}?includeObject=Object", accept=TABLE))["rows"]
    assert row["object"]["data"] == {"x": "1"}
    (row,) = (await api.get(f"{MAPS}/a?includeObject=None", accept=TABLE))["rows"]
    assert row["object"] is None
    await api.get(f"{MAPS}?includeObject=Half", accept=TABLE, code=400)
    assert (await api.get(f"{MAPS}/none", accept=TABLE, code=404))["kind"] == "Status"


async def test_get_and_list_return_partial_object_metadata_on_request(api, config_map):
    created = await api.post(MAPS, config_map("a", x="1"))
    partial = await api.get(f"{MAPS}/a", accept=PARTIAL.format(""))
    assert partial == {
        "kind": "PartialObjectMetadata",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": created["metadata"],
    }
    listed = await api.get(MAPS, accept=PARTIAL.format("List"))
    assert (listed["kind"], listed["items"]) == ("PartialObjectMetadataList", [partial])


async def test_watch_in_meta_v1_table_format_sends_column_definitions_only_in_the_first_event(
    api, config_map
):
    await api.post(MAPS, config_map("a"))
    await api.post(MAPS, config_map("b"))
    query = "watch=1&sendInitialEvents=true&allowWatchBookmarks=true&resourceVersionMatch=NotOlderThan"
    events = await api.watch(f"{MAPS}?{query}", accept=TABLE)
    found = []
    async for batch in events:
        found += [(event.type, msgspec.json.decode(event.raw)) for event in batch]
        if len(found) == 3:
            break
    await events.aclose()
    assert [kind for kind, _ in found] == ["ADDED", "ADDED", "BOOKMARK"]
    assert found[0][1]["columnDefinitions"]
    assert not found[1][1]["columnDefinitions"]
    (row,) = found[2][1]["rows"]
    assert row["object"]["metadata"]["annotations"] == {"k8s.io/initial-events-end": "true"}


async def test_kubectl_get_row_for_an_event_is_the_same_in_core_and_events_api_groups(api):
    event = {
        "metadata": {"name": "e"},
        "involvedObject": {"kind": "Pod", "name": "p", "namespace": "default"},
        "reason": "Started",
        "message": "it runs",
        "type": "Normal",
        "source": {"component": "kubelet"},
        "count": 3,
        "firstTimestamp": "2026-01-01T00:00:00Z",
        "lastTimestamp": "2026-01-01T00:00:00Z",
    }
    await api.post("/api/v1/namespaces/default/events", event)
    rows = [
        (await api.get(f"/{group}/namespaces/default/events/e", accept=TABLE))["rows"][0]["cells"][1:]
        for group in ("api/v1", "apis/events.k8s.io/v1")
    ]
    assert rows[0] == rows[1]
    assert rows[0][:3] == ["Normal", "Started", "pod/p"]


async def test_pod_list_in_meta_v1_table_format_has_the_same_metadata_for_kubectl_and_other_clients(
    api, monkeypatch
):
    monkeypatch.setattr("edgekube.apiserver.endpoints.representation.MAX_BATCH_ITEMS", 1)
    path = "/api/v1/namespaces/default/pods"
    spec = {"containers": [{"name": "c", "image": "i"}]}
    await api.post("/api/v1/namespaces/default/serviceaccounts", {"metadata": {"name": "default"}})
    for name in "ab":
        await api.post(path, {"metadata": {"name": name, "labels": {"app": "web"}}, "spec": spec})
    kubectl, other = [
        (await api.get(path, accept=TABLE, user_agent=agent))["rows"][1] for agent in ("kubectl/v1", "k9s")
    ]
    assert kubectl["cells"][:4] == other["cells"][:4]
    assert kubectl["object"] == other["object"]
    assert "uid" in kubectl["object"]["metadata"]


async def test_list_in_meta_v1_table_format_is_paginated_for_kubectl(api):
    for number in range(501):
        await api.post(MAPS, {"metadata": {"name": f"m{number}"}})
    table = await api.get(f"{MAPS}?limit=500", accept=TABLE, user_agent="kubectl/v1")
    assert len(table["rows"]) == 500
    assert table["metadata"]["continue"]


def test_row_of_endpoints_does_not_format_each_pair_of_address_and_port():
    addresses = [{"ip": f"10.42.{n // 256}.{n % 256}"} for n in range(300)]
    subset = {"addresses": addresses, "ports": [{"port": n + 1} for n in range(1000)]}
    tree = {"metadata": {"name": "web"}, "subsets": [subset, {"addresses": addresses[:2]}]}
    tracemalloc.start()
    try:
        cells = PRINTERS["endpoints"].cells(tree, NOW)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert cells[1] == "10.42.0.0:1,10.42.0.1:1,10.42.0.2:1 + 299999 more..."
    assert peak < 1 << 20


def test_long_time_of_a_push_does_not_stay_in_memory():
    def row(number):
        spec = {"pushedAt": f"2025-12-31T23:59:00.{'0' * 500_000}{number}Z"}
        return PRINTERS["pushedimages.edgekube.io"].cells({"metadata": {}, "spec": spec}, NOW)

    tracemalloc.start()
    try:
        ages = {row(number)[5] for number in range(20)}
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert ages == {"60s"}
    assert held < 1 << 20
