"""Tests that `kubectl top` shows the metrics that a node reported."""

import json

import pytest

from edgekube.api.errors import MethodNotAllowed
from edgekube.api.kinds.core_v1 import PODS, SERVICE_ACCOUNTS
from edgekube.api.kinds.metrics_v1beta1 import NODE_METRICS
from tests.support.served_api import add_node


def usage(millicores, mebibytes):
    cpu = {"time": "2026-01-01T00:00:00Z", "usageNanoCores": millicores * 10**6}
    return {"cpu": cpu, "memory": {"workingSetBytes": mebibytes << 20}}


async def test_kubectl_top_shows_metrics_of_nodes_and_selected_pods(cluster, summaries):
    await add_node(cluster.client, "pi-1")
    await cluster.client.create(SERVICE_ACCOUNTS, {"metadata": {"name": "default", "namespace": "default"}})
    pods = []
    for name in ("web", "db"):
        metadata = {"name": name, "namespace": "default", "labels": {"app": name}}
        spec = {"nodeName": "pi-1", "containers": [{"name": "one", "image": "x"}]}
        await cluster.client.create(PODS, {"metadata": metadata, "spec": spec})
        containers = [{"name": "one", **usage(20, 5)}, {"name": "two", **usage(1, 7)}]
        pods.append({"podRef": metadata, "containers": containers, **usage(0, 0)})
    summaries["pi-1"] = json.dumps({"node": usage(1000, 1024), "pods": pods}).encode()

    nodes = await cluster.kubectl("top", "nodes", "--no-headers")
    assert nodes.split() == ["pi-1", "1000m", "25%", "1024Mi", "12%"]
    selected = await cluster.kubectl("top", "pods", "-l", "app=web", "--no-headers")
    assert selected.split() == ["web", "21m", "12Mi"]
    with pytest.raises(MethodNotAllowed):
        await cluster.client.create(NODE_METRICS, {"metadata": {"name": "pi-2"}})
