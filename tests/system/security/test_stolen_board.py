"""Tests attacks with a stolen board, whose disk, keys and certificates the attacker controls."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from edgekube.config import membership
from edgekube.config.paths import AgentPaths
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually
from tests.system.outages.offline.observations import processes

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.timeout(300),
]

MIRROR_POD = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {
        "name": "bait-node1",
        "namespace": "shop",
        "annotations": {"kubernetes.io/config.mirror": "x"},
    },
    "spec": {
        "nodeName": "node1",
        "imagePullSecrets": [{"name": "db"}],
        "containers": [{"name": "x", "image": IMAGE}],
    },
}
DEEPLY_NESTED_MSGPACK = bytes([0x91]) * 3000 + b"\xc0"


@pytest.fixture
def call(cluster, board):
    """Return a function that calls the API with the stolen certificate and returns status and body."""
    paths, run = board
    url = f"https://{cluster.lab.address('server1')}:6443"

    def request(method, path, body=None):
        output = run(
            [
                "curl",
                "-s",
                "-m",
                "20",
                "-X",
                method,
                "-w",
                "\n%{http_code}",
                "--cacert",
                str(paths.api_authority),
                "--cert",
                str(paths.api_certificate),
                "--key",
                str(paths.key),
                "-H",
                "Content-Type: "
                + ("application/merge-patch+json" if method == "PATCH" else "application/json"),
                *(("-d", json.dumps(body)) if body else ()),
                url + path,
            ]
        ).stdout
        text, _, code = output.rpartition("\n")
        return int(code), text

    return request


@pytest.fixture
def mqtt(cluster, board):
    """Return a function that runs a Mosquitto client with a node's certificate, by default node1's.

    The broker allows one connection per certificate. The node's agent is suspended while the client runs,
    because it would otherwise reconnect and displace the client.
    """
    _, run = board

    def run_client(program, *args, node="node1"):
        agents = processes(cluster.lab, node, "main agent")
        for agent in agents:
            agent.suspend()
        try:
            return run_with_certificate(program, *args, node=node)
        finally:
            for agent in agents:
                agent.resume()

    def run_with_certificate(program, *args, node):
        paths = AgentPaths(cluster.lab.options.directory / node / "agent")
        return run(
            [
                program,
                "-h",
                cluster.lab.address("server1"),
                "-p",
                "8883",
                "-V",
                "5",
                "--cafile",
                str(paths.broker_authority),
                "--cert",
                str(paths.broker_certificate),
                "--key",
                str(paths.key),
                *args,
            ]
        )

    return run_client


def test_stolen_node_cannot_read_secrets_of_pods_on_other_nodes(call, victim_secret):
    assert call("GET", "/api/v1/nodes/node1")[0] == 200
    for path in ("/api/v1/secrets", "/api/v1/namespaces/shop/secrets", "/api/v1/namespaces/shop/secrets/db"):
        code, text = call("GET", path)
        assert (code, victim_secret in text) == (403, False)


@pytest.mark.attack("stolen board", "reads or writes objects that belong to other nodes")
def test_stolen_node_cannot_gain_secret_access_through_mirror_pod(call, victim_secret):
    code, _ = call("POST", "/api/v1/namespaces/shop/pods", MIRROR_POD)
    assert code == 403
    assert call("GET", "/api/v1/namespaces/shop/secrets/db")[0] == 403


def test_stolen_node_cannot_modify_other_nodes_or_their_pods(call, victim_secret):
    assert call("PATCH", "/api/v1/nodes/node1", {"metadata": {"labels": {"a": "b"}}})[0] == 200
    assert call("PATCH", "/api/v1/nodes/node2", {"metadata": {"labels": {"a": "b"}}})[0] == 403
    assert call("PATCH", "/api/v1/nodes/node2/status", {"status": {"conditions": []}})[0] == 403
    assert (
        call("PATCH", "/api/v1/namespaces/shop/pods/till/status", {"status": {"phase": "Failed"}})[0] == 403
    )
    assert call("DELETE", "/api/v1/namespaces/shop/pods/till")[0] == 403


def test_stolen_node_cannot_request_tokens_for_pods_on_other_nodes(call, victim_secret):
    request = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}}
    assert call("POST", "/api/v1/namespaces/shop/serviceaccounts/default/token", request)[0] == 403


def test_stolen_node_cannot_receive_mqtt_messages_of_other_nodes(board, mqtt, assert_cluster_works):
    """A subscriber with node1's certificate receives nothing while node2 publishes messages."""
    name = membership.load(board[0].membership).facts.cluster
    topic = f"ek/{name}/n/node2/x"
    accepted = 0
    with ThreadPoolExecutor(1) as pool:
        subscriber = pool.submit(mqtt, "mosquitto_sub", "-d", "-t", "ek/+/n/node2/#", "-W", "5")
        while not wait([subscriber], timeout=0.5).done:
            published = mqtt("mosquitto_pub", "-q", "1", "-t", topic, "-m", "x", node="node2")
            accepted += (published.returncode, published.stderr) == (0, "")
    assert accepted > 0
    assert "received SUBACK" in subscriber.result().stdout
    assert "received PUBLISH" not in subscriber.result().stdout
    assert_cluster_works()


def test_stolen_node_cannot_publish_mqtt_messages_as_another_node_or_as_the_server(board, mqtt):
    name = membership.load(board[0].membership).facts.cluster

    def publish(topic):
        result = mqtt("mosquitto_pub", "-q", "1", "-t", topic, "-m", "x")
        return result.returncode, (result.stderr + result.stdout).lower()

    assert publish(f"ek/{name}/n/node1/x") == (0, "")
    for topic in (f"ek/{name}/n/node2/up", f"ek/{name}/all/down"):
        assert "authorized" in publish(topic)[1]


@pytest.mark.attack("stolen board", "sends malformed messages to the hub")
def test_cluster_keeps_working_after_malformed_mqtt_messages_from_node(
    board, mqtt, assert_cluster_works, tmp_path
):
    name = membership.load(board[0].membership).facts.cluster
    for number, body in enumerate(
        (b"", b"\xc1", DEEPLY_NESTED_MSGPACK, b"\xdd\xff\xff\xff\xff", bytes(range(256)) * 64)
    ):
        (tmp_path / str(number)).write_bytes(body)
        for topic in ("up", "gone", "s/1/out"):
            payload = ("-f", str(tmp_path / str(number))) if body else ("-n",)
            result = mqtt("mosquitto_pub", "-q", "1", "-t", f"ek/{name}/n/node1/{topic}", *payload)
            assert (result.returncode, result.stderr) == (0, "")
    assert_cluster_works()


@pytest.mark.attack("stolen board", "gains the permissions of a user with the same name")
def test_node_does_not_get_permissions_of_user_with_same_name(cluster, call):
    cluster.kubectl("create", "clusterrolebinding", "namesake", "--clusterrole=cluster-admin", "--user=node1")
    cluster.kubectl("get", "secrets", "-A", "--as=node1")
    assert call("GET", "/api/v1/secrets")[0] == 403


def test_node_cannot_report_service_cluster_ip_as_its_address(cluster, call):
    address = cluster.json("-n", "default", "get", "service", "kubernetes")["spec"]["clusterIP"]
    status = {"status": {"addresses": [{"type": "InternalIP", "address": address}]}}
    assert call("PATCH", "/api/v1/nodes/node1/status", status)[0] == 403


@pytest.mark.attack("stolen board", "regains access after its node is removed")
def test_deleted_node_stays_locked_out_despite_finalizers_and_snapshot_restore(
    cluster, call, mqtt, assert_cluster_works, tmp_path
):
    """The node tries its own finalizer, a finalizer set by an admin, and an earlier snapshot."""

    def assert_locked_out():
        assert eventually(lambda: call("GET", "/api/v1/nodes/node1")[0], "the server responds") == 401
        eventually(
            lambda: mqtt("mosquitto_pub", "-t", "x", "-m", "x").returncode != 0, "the broker rejects the node"
        )

    def snapshot(action, *flags):
        args = ("backup", action, tmp_path / "snapshot", *flags)
        subprocess.run([sys.executable, "-m", "edgekube.cli.main", *args], check=True, timeout=60)

    server = cluster.lab.options.directory / "server1" / "server"
    snapshot("export", "--kubeconfig", server / "admin.kubeconfig")
    finalizer_patch = {"metadata": {"finalizers": ["example.com/stay"]}}
    assert call("PATCH", "/api/v1/nodes/node1", finalizer_patch)[0] == 403
    cluster.kubectl("patch", "node", "node1", "-p", json.dumps(finalizer_patch))
    cluster.kubectl("delete", "node", "node1", "--wait=false")
    assert_locked_out()
    cluster.lab.power("server1", "off")
    snapshot("restore", "--data-dir", server)
    cluster.lab.power("server1", "on")
    assert_locked_out()
    assert cluster.kubectl("get", "nodes", "-o", "name").split() == ["node/node2"]
    assert_cluster_works()
