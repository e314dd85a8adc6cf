"""Tests `--cloud-provider=external` in a lab cluster, with a stand-in for the vendor's controller.

node1 is an instance, and node2 is a board. The stand-in runs in the test's process as an administrator.
"""

import asyncio
import json

import pytest

from edgekube.api.errors import StatusError
from edgekube.api.kinds import core_v1 as core
from edgekube.client.rest import RestClient
from edgekube.lab.lab import PROGRAM
from tests.support.cloud_controller import (
    BALANCER,
    PUBLIC_IP,
    SHUTDOWN,
    UNINITIALIZED,
    CloudController,
    Instance,
    condition,
    taint_keys,
)
from tests.support.e2e.harness import IMAGE, running_lab
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
MANIFESTS = f"""
apiVersion: v1
kind: Pod
metadata: {{name: controller, labels: {{app: controller}}}}
spec:
  hostNetwork: true
  nodeSelector: {{kubernetes.io/hostname: node1}}
  tolerations: [{{key: {UNINITIALIZED}, value: "true", effect: NoSchedule}}]
  containers:
  - name: main
    image: {IMAGE}
    command: [sh, -c, "echo up >/tmp/index.html; httpd -f -p 8080 -h /tmp"]
    readinessProbe:
      exec: {{command: [sh, -c, "nc -w 2 $KUBERNETES_SERVICE_HOST 443 -e true"]}}
      timeoutSeconds: 5
---
apiVersion: v1
kind: Service
metadata: {{name: public}}
spec: {{type: LoadBalancer, selector: {{app: controller}}, ports: [{{port: 8080}}]}}
---
apiVersion: v1
kind: Service
metadata: {{name: lan}}
spec:
  type: LoadBalancer
  loadBalancerClass: edgekube.io/edge
  selector: {{app: controller}}
  ports: [{{port: 8081, targetPort: 8080}}]
"""


@pytest.fixture
def lab_cluster(tmp_path):
    flags = {"server1": "--cloud=external", "node1": "--cloud-provider=external"}
    programs = {name: ("sh", "-c", f'exec "$@" {flag}', "-", *PROGRAM) for name, flag in flags.items()}
    with running_lab(tmp_path, name="external", nodes=2, programs=programs) as cluster:
        yield cluster


@pytest.fixture
def vendor(lab_cluster):
    async def request(method, path, body):
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        data = json.dumps(body).encode() if body else b""
        try:
            with RestClient(lab_cluster.api.access, seconds=30) as client:
                return 200, json.loads(client.request(method, path, body=data, content_type=kind))
        except StatusError as error:
            return error.code, str(error)

    return CloudController(request, {"node1": Instance(("192.0.2.99", lab_cluster.lab.address("node1")))})


def test_vendor_controller_manages_its_instance_and_leaves_the_board_alone(lab_cluster, vendor):
    lab = lab_cluster.lab

    def node(name):
        return lab_cluster.get(core.NODES, name, namespace="")

    def sync_until(check, description):
        eventually(lambda: asyncio.run(vendor.sync()) or check(), description, 180)

    def wait_for_page(machine, port):
        url = f"http://{lab.address(machine)}:{port}/"
        fetch = ["busybox", "timeout", "3", "busybox", "wget", "-qO-", url]
        eventually(lambda: lab.run("client1", fetch).stdout == "up\n", f"{url} responds", 180)

    # A pod like the controller's starts and reaches the API before its node is initialized.
    lab_cluster.create(MANIFESTS)
    lab_cluster.wait_for_pod("controller")
    eventually(lambda: "WaitingForCloud" in lab_cluster.edgekube("status").stdout, "status reports it", 180)
    sync_until(lambda: vendor.targets["public"] == ["node1"], "only the instance is a target")
    wait_for_page("node2", 8081)
    assert condition(node("node2"), "NetworkUnavailable") == "False"
    lab_cluster.wait_for_all_clear()

    # The instance boots without the server. The controller does not run, so it repairs nothing.
    before = node("node1")
    for machine in ("server1", "node1", "node2"):
        lab.power(machine, "off")
    lab.power("node1", "on")
    wait_for_page("node1", 8080)
    lab.power("server1", "on")
    eventually(lab_cluster.api.ready, "the server is ready", 180)
    eventually(lambda: condition(node("node2"), "Ready") != "True", "the board is offline", 180)
    eventually(lambda: node("node1")["spec"] == before["spec"] and lab.ready("node1"), "node1 is back", 180)
    after = node("node1")
    assert after["metadata"]["labels"] == before["metadata"]["labels"]
    addresses = [each["address"] for each in after["status"]["addresses"]]
    assert addresses == [lab.address("node1"), PUBLIC_IP, "machine.internal"]
    assert lab_cluster.get(core.SERVICES, "public")["status"]["loadBalancer"] == BALANCER

    lab.power("node1", "off")
    vendor.instances["node1"] = Instance((), is_stopped=True)
    sync_until(lambda: SHUTDOWN in taint_keys(node("node1")), "the stopped instance is tainted")
    vendor.instances.clear()
    sync_until(lambda: lab_cluster.api.node_missing("node1"), "the terminated instance is deleted")
    assert vendor.refused_deletions == {"node2"}

    lab.power("node2", "on")
    lab.wait_ready(["node2"])
    lab.power("node2", "off")
    removal = lab_cluster.edgekube("node", "remove", "node2", "--yes")
    assert lab_cluster.api.node_missing("node2"), removal.stderr
