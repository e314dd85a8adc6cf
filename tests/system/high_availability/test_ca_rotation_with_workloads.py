"""Tests that a CA rotation locks out a thief without disturbing the pods.

The tests of the lab run in order. It has three servers and three nodes, and node3 is offline throughout.
"""

import contextlib
import json
import shutil
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.config.paths import AgentPaths
from edgekube.lib import pki
from tests.support.e2e.harness import BIN, IMAGE, running_cluster, running_lab
from tests.support.e2e.servers import CORE, FAILURES, ControlPlane
from tests.support.waiting import eventually
from tests.system.high_availability.stolen_disk import PORTS, StolenDisk

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.timeout(900),
    pytest.mark.attack("stolen server", "uses the server's credentials after a CA rotation"),
]
ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
ROTATE = (str(BIN / "edgekube"), "admin", "certificate", "rotate-ca", "--overlap", "0", "--data-dir")
EXPECTED = {
    "API": {"admin", "admin-token", "node-token", "forged-with-client-ca"},
    "peer port": {"peer", "forged-with-peer-ca"},
    "broker": {"hub", "hub-down", "streams", "forged-with-broker-ca"},
    "etcd clients": {"etcd", "forged-with-etcd-ca"},
    "etcd members": {"forged-with-etcd-ca"},
}
"""Some of the credentials that each port must accept from a current copy of a server's disk."""
NONE = {port: set() for port in PORTS}


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("rotation"), name="rotation", servers=3, nodes=3) as cluster:
        control_plane = ControlPlane(cluster)
        control_plane.wait_healthy()
        control_plane.start_pods()
        yield control_plane


@pytest.fixture(scope="module")
def stolen(control_plane, tmp_path_factory):
    disk = StolenDisk(control_plane, "server2", tmp_path_factory.mktemp("stolen") / "tls")
    disk.tokens |= {
        f"token of the pod {pod}": account_file(control_plane.tools, pod, "token")
        for pod in ("node1", "node3")
    }
    return disk


def account_file(tools, pod, name):
    return tools.kubectl("exec", pod, "--", "cat", f"{ACCOUNT}/{name}", check=False)


def ready_condition(node):
    return next(
        (each["status"], each["lastTransitionTime"])
        for each in node["status"]["conditions"]
        if each["type"] == "Ready"
    )


def waiting_nodes(tools):
    done = tools.edgekube("admin", "certificate", "check", "-o", "json")
    return json.loads(done.stdout)["waitingNodes"] if done.stdout else None


def wait_for_new_pod_credentials(tools, pod, old_token):
    authority = tools.paths.api_authority.read_text()
    eventually(lambda: account_file(tools, pod, "ca.crt") == authority, f"{pod} has only the new CA", 120)
    eventually(lambda: account_file(tools, pod, "token") != old_token, f"{pod} has a new token", 60)
    return account_file(tools, pod, "token")


def assert_accepted(disk, server):
    accepted = disk.accepted(server)
    assert {port: names - accepted[port] for port, names in EXPECTED.items()} == NONE
    assert disk.tokens.keys() <= accepted["API"]


@contextlib.contextmanager
def service_responses(control_plane):
    """Send requests to the Service in the background, and count each response and each error."""
    responses = Counter()
    end = threading.Event()

    def send_requests():
        while not end.wait(0.1):
            try:
                responses[control_plane.ask_service()] += 1
            except FAILURES as error:
                responses[repr(error)] += 1

    with ThreadPoolExecutor(1) as pool:
        sender = pool.submit(send_requests)
        try:
            yield responses
        finally:
            end.set()
        sender.result()


def test_stolen_credentials_are_accepted_before_the_rotation(control_plane, stolen):
    control_plane.lab.link("node3", "down")
    assert_accepted(stolen, "server1")


@pytest.mark.usefixtures("stolen")
def test_ca_rotation_restarts_no_pod_and_fails_no_service_request(control_plane):
    lab = control_plane.lab

    def connected_nodes():
        return [
            ready_condition(control_plane.call("", f"/api/v1/nodes/{name}")) for name in ("node1", "node2")
        ]

    def has_two_endpoints():
        return len(control_plane.call("", f"{CORE}/endpoints/web")["subsets"][0]["addresses"]) == 2

    eventually(has_two_endpoints, "the Service no longer uses the offline node", 120)
    control_plane.wait_healthy()
    before = connected_nodes()
    with service_responses(control_plane) as responses:
        done = control_plane.tools.run([*ROTATE, str(lab.paths_of("server1").root)], timeout=660)
        assert done.returncode == 0, done.stderr + control_plane.tools.logs()
        # The old kubeconfig's CA still verifies the servers, like that of a pod that has read it only once.
        with pytest.raises(FAILURES) as refused:
            control_plane.call("server1", f"{CORE}/pods")
        assert "CERTIFICATE_VERIFY_FAILED" not in str(refused.value)
        control_plane.read_kubeconfig()
        eventually(lambda: waiting_nodes(control_plane.tools) == ["node3"], "only node3 has not switched", 60)
    print(f"\n{done.stdout}{responses}")
    assert responses.keys() == {b"node1\n", b"node2\n"}
    assert connected_nodes() == before
    assert control_plane.containers() == control_plane.first_containers


def test_stolen_credentials_are_refused_by_api_brokers_and_etcd_after_the_rotation(control_plane, stolen):
    for server in control_plane.names:
        assert stolen.accepted(server) == NONE, server


def test_connected_and_offline_nodes_give_their_running_pods_new_credentials(control_plane, stolen):
    tools = control_plane.tools
    control_plane.lab.link("node3", "up")
    eventually(lambda: waiting_nodes(tools) == [], "node3 has switched", 120)
    for pod in ("node1", "node3"):
        token = wait_for_new_pod_credentials(tools, pod, stolen.tokens[f"token of the pod {pod}"])
        assert stolen.accepts_token("server1", token)
    assert control_plane.containers() == control_plane.first_containers


def test_credentials_on_the_disk_of_a_rotated_server_are_accepted(control_plane, tmp_path):
    assert_accepted(StolenDisk(control_plane, "server1", tmp_path / "tls"), "server3")


def test_ca_rotation_on_a_single_server_also_replaces_the_key_of_its_own_node(tmp_path):
    with running_cluster(tmp_path, name="rotation") as cluster:
        agent = AgentPaths(cluster.options.data_dir / "agent")
        cluster.kubectl("run", "web", f"--image={IMAGE}", "--command", "--", "sleep", "3600")
        cluster.kubectl("wait", "--for=condition=Ready", "pod/web", "--timeout=120s", timeout=150)
        containers = cluster.json("get", "pod", "web")["status"]["containerStatuses"]
        before = cluster.json("get", "node", "edge1")
        old_token = account_file(cluster, "web", "token")
        old_access = f"--kubeconfig={shutil.copy(cluster.paths.kubeconfig, tmp_path)}"
        assert "edge1" in cluster.kubectl(old_access, "get", "nodes")

        done = cluster.run([*ROTATE, str(cluster.options.data_dir)], timeout=300)
        assert done.returncode == 0, done.stderr + cluster.logs()
        eventually(lambda: waiting_nodes(cluster) == [], "the node has switched", 120)
        wait_for_new_pod_credentials(cluster, "web", old_token)

        after = cluster.json("get", "node", "edge1")
        keys = [node["metadata"]["annotations"][KEY_ANNOTATION] for node in (before, after)]
        assert keys[0] != keys[1] == pki.key_fingerprint(agent.key.read_bytes())
        assert ready_condition(after) == ready_condition(before)
        assert cluster.json("get", "pod", "web")["status"]["containerStatuses"] == containers
        assert "edge1" not in cluster.kubectl(old_access, "get", "nodes", check=False)
