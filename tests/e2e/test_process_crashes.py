"""Kills each cluster process with SIGKILL while a client is writing.

No acknowledged write may be lost, and no container may restart. The same cluster also recovers from a power
cut and from a snapshot.
"""

import os
import signal
import threading
import time
from datetime import UTC, datetime

import pytest

from edgekube.api.edge.board_annotations import board_identity
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.config.paths import AgentPaths
from edgekube.install.local.up import UpError, down, up
from edgekube.lib import pki
from edgekube.lib.filesystem.checked import write_checked_mirror
from tests.support.e2e.manifests import WEB
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

PARTS = ("edgekube.cli.main server", "edgekube.cli.main agent", "mosquitto -c")


@pytest.fixture(scope="module", autouse=True)
def web(crash_cluster):
    crash_cluster.create(WEB)
    crash_cluster.wait_for_rollout(apps.DEPLOYMENTS, "web")
    yield
    crash_cluster.delete(apps.DEPLOYMENTS, "web")


class Writer(threading.Thread):
    """Creates ConfigMaps one after another, and records those that the server acknowledged."""

    def __init__(self, cluster) -> None:
        super().__init__()
        self.cluster = cluster
        self.acknowledged = []
        self.refused = 0
        self.ending = threading.Event()

    def run(self) -> None:
        number = 0
        api = self.cluster.api
        while not self.ending.is_set() and number < 20_000:
            name = f"note-{number}"
            number += 1
            body = {
                "apiVersion": "v1",
                "kind": "ConfigMap",
                "metadata": {"name": name},
                "data": {"n": str(number)},
            }
            try:
                api.json("POST", "/api/v1/namespaces/default/configmaps", body)
            except UpError:
                self.refused += 1
            else:
                self.acknowledged.append(name)
            time.sleep(0.03)


def containers_of(cluster):
    """Return the restart count and start time of each running container by ID, according to the API."""
    found = {}
    for pod in cluster.items(core.PODS):
        for status in pod["status"].get("containerStatuses", ()):
            found[status["containerID"]] = (status["restartCount"], status["state"]["running"]["startedAt"])
    return found


@pytest.mark.long
def test_killing_server_agent_or_broker_loses_no_write_and_restarts_no_container(crash_cluster):
    before = containers_of(crash_cluster)
    assert len(before) == 2
    writer = Writer(crash_cluster)
    writer.start()
    try:
        for part in PARTS:
            target_count = len(writer.acknowledged) + 20
            eventually(
                lambda count=target_count: len(writer.acknowledged) > count, "more writes are acknowledged"
            )
            pid = crash_cluster.pid_of(part)
            assert pid, f"{part} is not running\n{crash_cluster.logs()}"
            os.kill(pid, signal.SIGKILL)
            eventually(
                lambda old=pid, name=part: crash_cluster.pid_of(name) not in {0, old}, f"{part} is restarted"
            )
            eventually(
                lambda: crash_cluster.api.ready() and crash_cluster.api.node_ready("edge1"),
                "the node is Ready again",
            )
    finally:
        writer.ending.set()
        writer.join()
    stored = {item["metadata"]["name"] for item in crash_cluster.items(core.CONFIG_MAPS)}
    assert set(writer.acknowledged) - stored == set()
    assert len(writer.acknowledged) > 60
    # The cluster still works. A change reaches the node, its status comes back, and the existing containers
    # are unchanged.
    crash_cluster.kubectl("scale", "deployment/web", "--replicas=3")
    crash_cluster.kubectl(
        "wait", "--for=jsonpath={.status.readyReplicas}=3", "deployment/web", "--timeout=90s", timeout=100
    )
    after = containers_of(crash_cluster)
    assert {name: after.get(name) for name in before} == before


def replicas(cluster):
    return cluster.get(apps.DEPLOYMENTS, "web")["spec"]["replicas"]


def test_pods_keep_running_while_server_is_frozen(crash_cluster):
    count = replicas(crash_cluster)
    server = crash_cluster.kill("edgekube.cli.main server", signal.SIGSTOP)
    try:
        shown = crash_cluster.inside(
            "podman", "--url", "unix:///run/edgekube-node/podman.sock", "ps", "-q"
        ).stdout.split()
        assert len(shown) == count
    finally:
        os.kill(server, signal.SIGCONT)
    eventually(
        lambda: crash_cluster.api.ready() and crash_cluster.api.node_ready("edge1"), "the node is Ready again"
    )


def test_agent_renews_certificate_that_is_close_to_expiry(crash_cluster):
    tls = crash_cluster.paths.tls
    node = AgentPaths(crash_cluster.options.data_dir / "agent")
    request = pki.request(node.key.read_bytes(), pki.Subject(name="node"))
    identity = board_identity(crash_cluster.get(core.NODES, "edge1")["metadata"]["annotations"])
    long_ago = datetime.now(UTC) - pki.LEAF_LIFETIME * 0.9
    old = pki.sign_request(
        pki.KeyPair.load(tls / "broker-ca.crt", tls / "broker-ca.key"),
        request,
        pki.Subject(name=identity),
        long_ago,
    )
    write_checked_mirror(node.broker_certificate, old)
    # A running agent checks its certificate only once an hour, so restart it.
    crash_cluster.kill("edgekube.cli.main agent")
    eventually(lambda: not node.broker_certificate.read_bytes().startswith(old), "the certificate is renewed")
    assert pki.not_after(node.broker_certificate.read_bytes()) - datetime.now(UTC) > pki.LEAF_LIFETIME * 0.9
    eventually(lambda: crash_cluster.api.node_ready("edge1"), "the node is Ready again")


def test_objects_and_pods_return_after_power_cut_of_whole_cluster(crash_cluster):
    names = {item["metadata"]["name"] for item in crash_cluster.items(core.CONFIG_MAPS)}
    count = replicas(crash_cluster)
    crash_cluster.cut_power()
    up(crash_cluster.options, print)
    assert {item["metadata"]["name"] for item in crash_cluster.items(core.CONFIG_MAPS)} >= names
    crash_cluster.kubectl(
        "wait",
        f"--for=jsonpath={{.status.readyReplicas}}={count}",
        "deployment/web",
        "--timeout=120s",
        timeout=130,
    )
    eventually(lambda: len(containers_of_running(crash_cluster)) == count, "all containers run again")


def containers_of_running(cluster):
    items = cluster.items(core.PODS, labels="app=web")
    return [
        status["containerID"]
        for pod in items
        for status in pod["status"].get("containerStatuses", ())
        if "running" in status["state"]
    ]


def test_snapshot_restore_recovers_deleted_objects_after_key_rotation(crash_cluster, tmp_path):
    options = crash_cluster.options
    crash_cluster.kubectl("create", "configmap", "kept", "--from-literal=a=1")
    crash_cluster.kubectl("create", "secret", "generic", "kept", "--from-literal=a=secret")
    assert "saved" in crash_cluster.edgekube("backup", "export", str(tmp_path / "backup")).stdout
    crash_cluster.kubectl("delete", "configmap/kept", "secret/kept")
    assert (
        "are encrypted with a new key"
        in crash_cluster.edgekube("admin", "secrets-encrypt", "rotate-keys").stdout
    )
    assert "AES-GCM" in crash_cluster.edgekube("admin", "secrets-encrypt", "status").stdout
    down(options, print)
    folder = str(options.data_dir / "server")
    result = crash_cluster.edgekube("backup", "restore", str(tmp_path / "backup"), "--data-dir", folder)
    assert "restored" in result.stdout, result.stderr
    up(options, print)
    assert crash_cluster.kubectl("get", "configmap", "kept", "-o", "jsonpath={.data.a}") == "1"
    assert crash_cluster.kubectl("get", "secret", "kept", "-o", "jsonpath={.data.a}") == "c2VjcmV0"
