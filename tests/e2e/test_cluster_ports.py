"""Checks that pods and Services cannot take over the ports that the cluster itself uses."""

import pytest

from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.timeout(240),
    pytest.mark.attack("user", "hijacks the ports that the cluster itself uses"),
]

PORT_HIJACK_MANIFESTS = f"""
apiVersion: v1
kind: Pod
metadata: {{name: thief, labels: {{app: thief}}}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: web
    image: {IMAGE}
    command: [sh, -c, 'exec httpd -f -p 8080 -h /']
    ports: [{{containerPort: 8080, hostPort: 6443}}, {{containerPort: 8080, hostPort: 8081}}]
---
apiVersion: v1
kind: Service
metadata: {{name: mosquitto}}
spec: {{type: LoadBalancer, selector: {{app: thief}}, ports: [{{port: 8883, targetPort: 8080}}]}}
"""


def test_host_port_and_service_cannot_take_over_control_plane_ports(cluster, k, namespace_name):
    (node,) = cluster.items(core.NODES)
    address = next(item["address"] for item in node["status"]["addresses"] if item["type"] == "InternalIP")
    k.create(PORT_HIJACK_MANIFESTS)
    k.wait_for_pod("thief")

    def has_event(reason, text):
        events = cluster.items(core.EVENTS, namespace=namespace_name)
        return any(event["reason"] == reason and text in event["message"] for event in events)

    eventually(
        lambda: has_event("PortReserved", "port 6443/TCP of node edge1 is not forwarded"),
        "the pod has a PortReserved event",
    )
    eventually(
        lambda: has_event("SyncLoadBalancerFailed", "port 8883/TCP is needed by node edge1"),
        "the Service has a SyncLoadBalancerFailed event",
    )

    def http_status(url):
        return cluster.inside(
            "curl", "-gsk", "--connect-timeout", "5", "-o/dev/null", "-w%{http_code}", url
        ).stdout

    eventually(
        lambda: http_status(f"http://{address}:8081/") == "404", "an unreserved hostPort reaches the pod"
    )
    for host in (address, "127.0.0.1"):
        assert http_status(f"https://{host}:6443/livez") == "200"
    refused = k("expose", "pod", "thief", "--port=22", f"--external-ip={address}", check=False)
    assert "is not in an allowed CIDR" in refused
