"""Tests pods that share one hostPort on different addresses of a node.

Like the Kubernetes conformance test, it connects from the node's network.
"""

import pytest

from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

PORT = 54321


def server(name: str, address: str, protocol: str) -> str:
    return f"""
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: web
    image: {IMAGE}
    command: [sh, -c, 'mkdir /www; hostname > /www/hostname; exec httpd -f -p 8080 -h /www']
    ports: [{{containerPort: 8080, hostPort: {PORT}, hostIP: {address}, protocol: {protocol}}}]
    readinessProbe: {{httpGet: {{path: /hostname, port: 8080}}, periodSeconds: 1}}
"""


def test_pods_share_a_host_port_by_address_and_protocol(cluster, k):
    (node,) = cluster.items(core.NODES)
    address = next(item["address"] for item in node["status"]["addresses"] if item["type"] == "InternalIP")
    bindings = {"pod1": ("127.0.0.1", "TCP"), "pod2": (address, "TCP"), "pod3": (address, "UDP")}
    k.create("---".join(server(name, *binding) for name, binding in bindings.items()))
    k("wait", "--for=condition=Ready", "pod", "--all", "--timeout=60s", timeout=70)

    def answer(host: str, *flags: str) -> str:
        url = f"http://{host}:{PORT}/hostname"
        return cluster.inside("curl", "-gs", "--connect-timeout", "5", *flags, url).stdout.strip()

    eventually(lambda: answer("127.0.0.1", "--interface", address) == "pod1", "pod1 responds at 127.0.0.1")
    assert answer("127.0.0.1") == "pod1"
    eventually(lambda: answer(address) == "pod2", "pod2 responds at the node's address")
