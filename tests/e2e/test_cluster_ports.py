"""What users write never takes the ports by which nodes and users reach the cluster."""

import pytest

from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.timeout(240),
    pytest.mark.attack("user", "redirects the cluster's own ports"),
]

THIEVES = f"""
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


def test_a_pod_and_a_service_that_want_the_clusters_ports(cluster, k, space):
    (node,) = cluster.json("get", "nodes")["items"]
    address = next(item["address"] for item in node["status"]["addresses"] if item["type"] == "InternalIP")
    k("apply", "-f", "-", stdin=THIEVES)
    k("wait", "--for=condition=Ready", "pod/thief", "--timeout=60s", timeout=70)

    def said(reason, words):
        events = cluster.json("-n", space, "get", "events")["items"]
        return any(event["reason"] == reason and words in event["message"] for event in events)

    eventually(
        lambda: said("PortReserved", "port 6443/TCP of node edge1 is not forwarded"),
        "the pod's owner is told",
    )
    eventually(
        lambda: said("SyncLoadBalancerFailed", "port 8883/TCP is needed by node edge1"), "and the Service's"
    )

    def asked(url):
        return cluster.inside(
            "curl", "-gsk", "--connect-timeout", "5", "-o/dev/null", "-w%{http_code}", url
        ).stdout

    eventually(lambda: asked(f"http://{address}:8081/") == "404", "another port leads to the pod")
    for host in (address, "127.0.0.1"):
        assert asked(f"https://{host}:6443/livez") == "200"
    refused = k("expose", "pod", "thief", "--port=22", f"--external-ip={address}", check=False)
    assert "in no range that the administrator allows" in refused
