"""Tests of the kubelet endpoints under `nodes/<name>/proxy`, which Prometheus and `kubectl get --raw` use."""

import asyncio
import json
import re
import zlib
from types import SimpleNamespace

import aiohttp
import pytest

from edgekube.api.errors import ServiceUnavailable
from edgekube.protocol.base import STDOUT
from tests.support.kubelet.streams import Pipe

TIME = "2026-01-01T00:00:00Z"


def measured(cpu, memory):
    return {
        "cpu": {"time": TIME, "usageNanoCores": 1, "usageCoreNanoSeconds": cpu},
        "memory": {"time": TIME, "usageBytes": memory + 1, "workingSetBytes": memory},
    }


SUMMARY = {
    "node": {"nodeName": "n1", **measured(7_500_000_000, 64)},
    "pods": [
        {
            "podRef": {"name": "web", "namespace": "default", "uid": "u1"},
            "containers": [{"name": "c", **measured(2_000_000_000, 32)}],
            "network": {"time": TIME, "name": "eth0", "rxBytes": 5, "txBytes": 6},
            **measured(2_000_000_000, 32),
        },
        {
            "podRef": {"name": "other", "namespace": "default", "uid": "u2"},
            "containers": [{"name": "c", **measured(1, 1)}],
        },
    ],
}


@pytest.fixture
def node():
    """Return a stream gateway whose node is offline until the test sets its `report` to compressed JSON."""

    async def open_stream(_node, _request):
        if gateway.report is None:
            raise ServiceUnavailable("the node is offline")
        pipe = Pipe()
        pipe.inbox.put_nowait((STDOUT, gateway.report))
        pipe.inbox.put_nowait(None)
        return pipe

    gateway = SimpleNamespace(open=open_stream, report=None)
    return gateway


def compressed(report):
    return zlib.compress(json.dumps(report).encode())


@pytest.fixture
async def get_page(make_server, start, pod, node):
    """Yield a function that requests a kubelet endpoint, by default of node n1 and as admin."""
    server = make_server(summaries={"n1": json.dumps(SUMMARY).encode()}.get, gateway=node)
    async with start(server) as api:
        await api.post("/api/v1/nodes", {"metadata": {"name": "n1"}})
        await api.post("/api/v1/nodes", {"metadata": {"name": "n2"}})
        await api.post("/api/v1/namespaces", {"metadata": {"name": "default"}})
        await api.post("/api/v1/namespaces/default/serviceaccounts", {"metadata": {"name": "default"}})
        await api.post("/api/v1/namespaces/default/pods", pod("web", nodeName="n1"))
        await api.post("/api/v1/namespaces/default/pods", pod("other", nodeName="n2"))
        status = {
            "containerStatuses": [
                {
                    "name": "c",
                    "image": "web:1",
                    "containerID": "podman://abc",
                    "imageID": "",
                    "ready": True,
                    "restartCount": 0,
                }
            ]
        }
        await api.patch("/api/v1/namespaces/default/pods/web/status", {"status": status})
        listener = await asyncio.get_running_loop().create_server(server.http.protocols, "127.0.0.1", 0)
        url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"

        async def get(page, *, node="n1", token="admin-token"):
            headers = {"Authorization": f"Bearer {token}"}
            async with session.get(f"/api/v1/nodes/{node}/proxy/{page}", headers=headers) as response:
                return response.status, await response.text()

        async with aiohttp.ClientSession(url) as session:
            get.api = api
            yield get
        listener.close()


@pytest.mark.attack("stolen board", "misleads controllers and monitoring with false data")
async def test_kubelet_pod_list_and_stats_summary_include_only_pods_bound_to_the_node(get_page):
    code, text = await get_page("pods")
    assert (code, [item["metadata"]["name"] for item in json.loads(text)["items"]]) == (200, ["web"])
    code, text = await get_page("stats/summary", node="n1:10250")
    assert (code, json.loads(text)) == (200, {**SUMMARY, "pods": SUMMARY["pods"][:1]})


async def test_cadvisor_metrics_use_the_standard_names_and_labels(get_page):
    code, text = await get_page("metrics/cadvisor")
    assert code == 200
    lines = dict(re.findall(r"^(\w+)\{(.*)\} .*$", text, re.MULTILINE))
    assert set(lines) >= {"container_cpu_usage_seconds_total", "container_network_receive_bytes_total"}
    (line,) = re.findall(r'^container_memory_working_set_bytes.*pod="web".*$', text, re.MULTILINE)
    for label in ('namespace="default"', 'pod="web"', 'container="c"', 'image="web:1"', 'name="abc"'):
        assert label in line
    assert line.endswith("} 32.0 1767225600000")


async def test_resource_metrics_cover_the_node_its_pods_and_containers(get_page):
    code, text = await get_page("metrics/resource")
    assert code == 200
    assert "node_cpu_usage_seconds_total 7.5 1767225600000" in text
    assert 'pod_memory_working_set_bytes{namespace="default",pod="web"} 32.0 ' in text
    assert 'container_cpu_usage_seconds_total{container="c",namespace="default",pod="web"} 2.0 ' in text


async def test_node_proxy_returns_errors_for_unavailable_node_or_unknown_path_or_forbidden_user(get_page):
    assert (await get_page("healthz"))[0] == 503
    assert (await get_page("metrics", node="n2"))[0] == 503
    assert (await get_page("nothing"))[0] == 404
    assert (await get_page("pods", node="none"))[0] == 404
    assert (await get_page("pods", token="joe-token"))[0] == 403


async def test_kubelet_metrics_omit_pods_of_other_nodes(get_page):
    for page in ("metrics/resource", "metrics/cadvisor"):
        assert set(re.findall(r'pod="(\w+)"', (await get_page(page))[1])) == {"web"}


def with_claims(*pods):
    def claim(name):
        return {"pvcRef": {"name": f"of-{name}", "namespace": "kube-system"}, "usedBytes": 7}

    return [{**pod, "volume": [claim(pod["podRef"]["name"])] * 2} for pod in pods]


@pytest.mark.attack("stolen board", "misleads controllers and monitoring with false data")
async def test_node_cannot_report_unknown_metrics_or_the_claims_of_other_pods(get_page, node):
    activity = {"kubelet_running_pods": {"": 3}, "edgekube_node_online": {"": 1}}
    stats = {**SUMMARY["node"], "nodeName": "n2", "kubelet": {"version": "v1.37.0", "metrics": activity}}
    node.report = compressed({"node": stats, "pods": with_claims(*SUMMARY["pods"])})
    _, text = await get_page("metrics")
    assert [line for line in text.splitlines() if not line.startswith("#")] == [
        'kubelet_node_name{node="n1"} 1.0',
        'kubelet_volume_stats_used_bytes{namespace="default",persistentvolumeclaim="of-web"} 7.0',
        'kubernetes_build_info{git_version="v1.37.0",major="1",minor="37"} 1.0',
        "kubelet_running_pods 3.0",
    ]


async def test_periodic_summary_replaces_an_oversized_report_and_that_of_a_metered_node(get_page, node):
    async def node_cpu():
        return re.findall(r"^node_cpu\w+ (\S+)", (await get_page("metrics/resource"))[1], re.MULTILINE)

    report = {"node": measured(9_000_000_000, 64), "pods": []}
    node.report = compressed({**report, "padding": "x" * (2 << 20)})
    assert await node_cpu() == ["7.5"]
    node.report = compressed(report)
    assert await node_cpu() == ["9.0"]
    await get_page.api.patch(
        "/api/v1/nodes/n1", {"metadata": {"annotations": {"edgekube.io/connection": "metered"}}}
    )
    assert await node_cpu() == ["7.5"]
