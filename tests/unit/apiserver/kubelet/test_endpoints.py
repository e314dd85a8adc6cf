"""`nodes/<name>/proxy`: a kubelet's pages, as Prometheus and `kubectl get --raw` ask for them."""

import asyncio
import json
import re

import aiohttp
import pytest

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
async def ask(make_server, start, pod):
    """GET a page of node n1, as admin or as somebody else."""
    server = make_server(summaries={"n1": json.dumps(SUMMARY).encode()}.get)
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
            async with session.get(f"/api/v1/nodes/{node}/proxy/{page}", headers=headers) as answer:
                return answer.status, await answer.text()

        async with aiohttp.ClientSession(url) as session:
            yield get
        listener.close()


@pytest.mark.attack("stolen board", "misleads controllers and monitoring")
async def test_pods_and_summary_are_the_nodes_own(ask):
    code, text = await ask("pods")
    assert (code, [item["metadata"]["name"] for item in json.loads(text)["items"]]) == (200, ["web"])
    code, text = await ask("stats/summary", node="n1:10250")
    assert (code, json.loads(text)) == (200, {**SUMMARY, "pods": SUMMARY["pods"][:1]})


async def test_metrics_have_cadvisors_names_and_labels(ask):
    code, text = await ask("metrics/cadvisor")
    assert code == 200
    lines = dict(re.findall(r"^(\w+)\{(.*)\} .*$", text, re.MULTILINE))
    assert set(lines) >= {"container_cpu_usage_seconds_total", "container_network_receive_bytes_total"}
    (line,) = re.findall(r"^container_memory_working_set_bytes.*$", text, re.MULTILINE)
    for label in ('namespace="default"', 'pod="web"', 'container="c"', 'image="web:1"', 'name="abc"'):
        assert label in line
    assert line.endswith("} 32.0 1767225600000")


async def test_resource_metrics_are_of_node_pods_and_containers(ask):
    code, text = await ask("metrics/resource")
    assert code == 200
    assert "node_cpu_usage_seconds_total 7.5 1767225600000" in text
    assert 'pod_memory_working_set_bytes{namespace="default",pod="web"} 32.0 ' in text
    assert 'container_cpu_usage_seconds_total{container="c",namespace="default",pod="web"} 2.0 ' in text


async def test_what_is_not_there_says_so(ask):
    assert (await ask("healthz"))[0] == 503
    assert (await ask("metrics", node="n2"))[0] == 503
    assert (await ask("nothing"))[0] == 404
    assert (await ask("pods", node="none"))[0] == 404
    assert (await ask("pods", token="joe-token"))[0] == 403


async def test_figures_of_other_nodes_pods_are_left_out(ask):
    for page in ("metrics/resource", "metrics/cadvisor"):
        assert set(re.findall(r'pod="(\w+)"', (await ask(page))[1])) == {"web"}
