"""A stolen board: its disk, keys and certificates are the thief's."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from edgekube.config import membership
from edgekube.config.paths import AgentPaths
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

MIRROR = {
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
NESTED = bytes([0x91]) * 3000 + b"\xc0"


@pytest.fixture
def call(cluster, board):
    """Ask the API with the board's certificate; the answer's code and body."""
    paths, run = board
    url = f"https://{cluster.lab.address('master')}:6443"

    def ask(verb, path, body=None):
        said = run(
            [
                "curl",
                "-s",
                "-m",
                "20",
                "-X",
                verb,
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
                + ("application/merge-patch+json" if verb == "PATCH" else "application/json"),
                *(("-d", json.dumps(body)) if body else ()),
                url + path,
            ]
        ).stdout
        text, _, code = said.rpartition("\n")
        return int(code), text

    return ask


@pytest.fixture
def mqtt(cluster, board):
    """Run mosquitto's client with the board's certificate."""
    _, run = board

    def speak(program, *words, node="node1"):
        paths = AgentPaths(cluster.lab.options.directory / node / "agent")
        return run(
            [
                program,
                "-h",
                cluster.lab.address("master"),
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
                *words,
            ]
        )

    return speak


def test_reads_secrets_of_pods_elsewhere(call, hidden):
    assert call("GET", "/api/v1/nodes/node1")[0] == 200
    for path in ("/api/v1/secrets", "/api/v1/namespaces/shop/secrets", "/api/v1/namespaces/shop/secrets/db"):
        code, text = call("GET", path)
        assert (code, hidden in text) == (403, False)


@pytest.mark.attack("stolen board", "reports what is not its own")
def test_makes_a_mirror_pod_that_wants_a_secret(call, hidden):
    code, _ = call("POST", "/api/v1/namespaces/shop/pods", MIRROR)
    assert code == 403
    assert call("GET", "/api/v1/namespaces/shop/secrets/db")[0] == 403


def test_changes_another_node_and_its_pods(call, hidden):
    assert call("PATCH", "/api/v1/nodes/node1", {"metadata": {"labels": {"a": "b"}}})[0] == 200
    assert call("PATCH", "/api/v1/nodes/node2", {"metadata": {"labels": {"a": "b"}}})[0] == 403
    assert call("PATCH", "/api/v1/nodes/node2/status", {"status": {"conditions": []}})[0] == 403
    assert (
        call("PATCH", "/api/v1/namespaces/shop/pods/till/status", {"status": {"phase": "Failed"}})[0] == 403
    )
    assert call("DELETE", "/api/v1/namespaces/shop/pods/till")[0] == 403


def test_takes_tokens_of_accounts_that_run_elsewhere(call, hidden):
    request = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}}
    assert call("POST", "/api/v1/namespaces/shop/serviceaccounts/default/token", request)[0] == 403


def test_listens_to_other_boards(board, mqtt, works):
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
    works()


def test_speaks_for_another_board_and_for_the_hub(board, mqtt):
    name = membership.load(board[0].membership).facts.cluster
    own = mqtt("mosquitto_pub", "-q", "1", "-t", f"ek/{name}/n/node1/x", "-m", "x")
    assert (own.returncode, own.stderr) == (0, "")
    for topic in (f"ek/{name}/n/node2/up", f"ek/{name}/all/down"):
        said = mqtt("mosquitto_pub", "-q", "1", "-t", topic, "-m", "x")
        assert "authorized" in (said.stderr + said.stdout).lower()


@pytest.mark.attack("stolen board", "sends malformed messages")
def test_sends_what_no_decoder_expects(board, mqtt, works, tmp_path):
    name = membership.load(board[0].membership).facts.cluster
    for number, body in enumerate((b"", b"\xc1", NESTED, b"\xdd\xff\xff\xff\xff", bytes(range(256)) * 64)):
        (tmp_path / str(number)).write_bytes(body)
        for topic in ("up", "gone", "s/1/out"):
            mqtt(
                "mosquitto_pub",
                "-q",
                "1",
                "-t",
                f"ek/{name}/n/node1/{topic}",
                "-f",
                str(tmp_path / str(number)),
            )
    works()


@pytest.mark.attack("stolen board", "has the name of a user")
def test_has_the_rights_of_a_user_of_its_name(cluster, call):
    cluster.kubectl("create", "clusterrolebinding", "namesake", "--clusterrole=cluster-admin", "--user=node1")
    cluster.kubectl("get", "secrets", "-A", "--as=node1")
    assert call("GET", "/api/v1/secrets")[0] == 403


def test_takes_the_address_of_a_service(cluster, call):
    address = cluster.json("-n", "default", "get", "service", "kubernetes")["spec"]["clusterIP"]
    status = {"status": {"addresses": [{"type": "InternalIP", "address": address}]}}
    assert call("PATCH", "/api/v1/nodes/node1/status", status)[0] == 403


@pytest.mark.attack("stolen board", "comes back after its removal")
def test_stays_after_its_node_was_deleted(cluster, call, mqtt, works, tmp_path):
    """By a finalizer of its own, by somebody else's, or by a snapshot from before."""

    def is_out():
        assert eventually(lambda: call("GET", "/api/v1/nodes/node1")[0], "the server answers") == 401
        eventually(
            lambda: mqtt("mosquitto_pub", "-t", "x", "-m", "x").returncode != 0, "the broker refuses it"
        )

    def snapshot(action, *flags):
        words = ("snapshot", action, tmp_path / "snapshot", *flags)
        subprocess.run([sys.executable, "-m", "edgekube.cli.main", *words], check=True, timeout=60)

    server = cluster.lab.options.directory / "master" / "server"
    snapshot("save", "--kubeconfig", server / "admin.kubeconfig")
    held = {"metadata": {"finalizers": ["example.com/stay"]}}
    assert call("PATCH", "/api/v1/nodes/node1", held)[0] == 403
    cluster.kubectl("patch", "node", "node1", "-p", json.dumps(held))
    cluster.kubectl("delete", "node", "node1", "--wait=false")
    is_out()
    cluster.lab.power("master", "off")
    snapshot("restore", "--data-dir", server)
    cluster.lab.power("master", "on")
    is_out()
    assert cluster.kubectl("get", "nodes", "-o", "name").split() == ["node/node2"]
    works()
