"""Tests `edgekube up` and `edgekube down`, and the security and CLI of the resulting cluster."""

import contextlib
import json
import os
import subprocess
import sys
import time
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path

import pytest

from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.install.local import sandbox
from edgekube.install.local.up import UpError, down, listen, up
from edgekube.lib import pki
from tests.support.e2e.harness import BIN, free_port, running_cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


def footprint(name):
    """Return the host resources that a cluster could leave behind, by kind."""

    def lines(*command):
        return sorted(
            subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines()
        )

    def command_line(entry):
        try:
            return (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode()
        except OSError:
            return ""

    processes = [
        line
        for entry in Path("/proc").iterdir()
        if entry.name.isdigit() and name in (line := command_line(entry))
    ]
    return {
        "netns": sorted(map(str, Path("/run/netns").glob("*"))),
        "links": lines("ip", "-o", "link"),
        "mounts": sorted(Path("/proc/self/mounts").read_text().splitlines()),
        "tables": lines("nft", "list", "tables"),
        "containers": lines("podman", "ps", "-a", "-q"),
        # glob is not used, because the cgroups of other tests can disappear during the search.
        "cgroups": sorted(
            path for path, _, _ in os.walk("/sys/fs/cgroup") if Path(path).name.startswith(name)
        ),
        "processes": sorted(processes),
    }


@pytest.mark.long
def test_edgekube_up_and_down_are_idempotent_and_leave_only_cluster_data_on_the_host(tmp_path):
    name = f"ek-trace-{os.getpid()}"
    before = footprint(name)
    with running_cluster(tmp_path, name="ek-trace") as cluster:
        assert cluster.options.name == name
        assert "Hello from demo-" in cluster.run_demo()
        pids = cluster.pid_of("edgekube.cli.main server"), cluster.pid_of("edgekube.cli.main agent")
        up(cluster.options, print)
        assert (cluster.pid_of("edgekube.cli.main server"), cluster.pid_of("edgekube.cli.main agent")) == pids
        # Even while the cluster runs, only its cgroups and processes are visible on the host.
        during = footprint(name)
        for what in ("netns", "links", "mounts", "tables", "containers"):
            assert during[what] == before[what], what
    assert footprint(name) == before
    down(cluster.options, print)
    # The stored objects are still there after the next start.
    up(cluster.options, print)
    try:
        assert "demo" in cluster.kubectl("get", "deployments", "-o", "name")
        assert "Hello from demo-" in cluster.run_demo()
    finally:
        down(cluster.options, print)
    assert footprint(name) == before


def test_error_for_port_in_use_names_the_port_and_a_diagnostic_command():
    port = free_port()
    with (
        listen(port),
        pytest.raises(
            UpError, match=rf"127\.0\.0\.1:{port}: Address already in use; to see .*, run: ss -ltnp"
        ),
    ):
        listen(port)


def test_agent_opens_only_one_connection_and_it_goes_to_the_mqtt_broker(cluster):
    pid = cluster.pid_of("edgekube.cli.main agent")
    inner = next(
        line.split()[-1]
        for line in Path(f"/proc/{pid}/status").read_text().splitlines()
        if line.startswith("NSpid")
    )

    def agent_connections():
        lines = cluster.inside("ss", "-Htnp", "state", "established").stdout.splitlines()
        return [line for line in lines if f"pid={inner}," in line]

    connections = eventually(agent_connections, "the agent is connected")
    assert len(connections) == 1, connections
    assert connections[0].split()[3].endswith(":8883")


@contextlib.contextmanager
def node_credentials(cluster, name, folder):
    """Create a Node, and yield the flags that let a Mosquitto client authenticate as that node."""
    key_digest = sha256(name.encode()).hexdigest()
    meta = {"name": name, "annotations": {KEY_ANNOTATION: key_digest}}
    node = {"apiVersion": "v1", "kind": "Node", "metadata": meta, "spec": {"unschedulable": True}}
    cluster.create(json.dumps(node))
    tls = cluster.paths.tls
    authority = pki.KeyPair.load(tls / "broker-ca.crt", tls / "broker-ca.key")
    certificate = folder / f"{name}.crt"
    key = folder / f"{name}.key"
    pki.issue(authority, pki.Subject(name=key_digest[:32]), datetime.now(UTC)).save(certificate, key)
    acl = cluster.paths.broker / "acl"
    eventually(lambda: f"/n/{name}/" in acl.read_text(), "the broker's ACL includes the node")
    try:
        yield ("--cafile", str(tls / "broker-ca.crt"), "--cert", str(certificate), "--key", str(key))
    finally:
        cluster.kubectl("delete", "node", name)


@pytest.mark.attack("user", "reads pods' files from a local account on a node")
def test_directories_with_secrets_are_inaccessible_to_other_local_users(cluster):
    data = cluster.options.data_dir
    folders = (data / "server", data / "agent", data / "logs", "/run/edgekube-node")
    assert cluster.inside("stat", "-c", "%a", *map(str, folders)).stdout.split() == ["700"] * 4


def test_child_processes_do_not_inherit_api_server_listening_socket(cluster):
    port = f":{cluster.options.port:04X} 00000000:0000 0A "

    def inodes():
        """Return a set, because /proc/net/tcp repeats and skips lines while other sockets change."""
        return {line.split()[9] for line in Path("/proc/net/tcp").read_text().splitlines() if port in line}

    (inode,) = eventually(inodes, "the socket is listed")
    holders = set()
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if any(os.readlink(fd) == f"socket:[{inode}]" for fd in (process / "fd").iterdir()):
                holders.add((process / "cmdline").read_bytes().decode().replace("\0", " "))
    assert any("edgekube.cli.main server" in line for line in holders)
    others = [
        line for line in holders if " server " not in line and "edgekube.install.local.supervisor" not in line
    ]
    assert not others


IDLE_CONNECTIONS_SCRIPT = """
import resource, socket, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (2048, 2048))
idle = []
for number in range(1100):
    idle.append(socket.socket())
    idle[-1].bind(("127.0.0.9", 0))
    idle[-1].settimeout(10)
    try:
        idle[-1].connect(("127.0.0.1", int(sys.argv[1])))
    except TimeoutError:
        break
print("connected" if number > 1000 else number, flush=True)
sys.stdin.read()
"""


def test_1000_idle_connections_do_not_block_access_to_api_server_or_mqtt_broker(cluster, tmp_path):
    """The number of connections exceeds the default limit on open files."""
    handle = sandbox.find(cluster.options.run_dir, cluster.options.name)
    attackers = [
        subprocess.Popen(
            sandbox.enter(handle, [sys.executable, "-c", IDLE_CONNECTIONS_SCRIPT, port]),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for port in ("6443", "8883")
    ]
    try:
        assert [attacker.stdout.readline() for attacker in attackers] == ["connected\n"] * 2
        assert cluster.kubectl("get", "--raw", "/readyz") == "ok"
        # Open a new connection to the broker, as a reconnecting node does.
        with node_credentials(cluster, "back", tmp_path) as board:
            command = (
                "mosquitto_pub",
                "-h",
                "127.0.0.1",
                "-p",
                "8883",
                "-V",
                "5",
                "-q",
                "1",
                "-i",
                "back",
                "--insecure",
                *board,
                "-t",
                f"ek/{cluster.options.name}/n/back/test",
                "-m",
                "x",
            )
            eventually(
                lambda: cluster.inside(*command).returncode == 0,
                "a node can publish to the broker",
                seconds=10,
            )
    finally:
        for attacker in attackers:
            attacker.communicate(timeout=30)


def test_node_receives_only_its_own_mqtt_topics_encoded_as_msgpack(cluster, namespace_name, tmp_path):
    command = [
        "mosquitto_sub",
        "-h",
        cluster.options.node_address,
        "-p",
        "8883",
        "-V",
        "5",
        "-q",
        "1",
        "-i",
        "spy",
        "-t",
        "ek/#",
        "-F",
        "%t %x",
        "-W",
        "8",
    ]
    handle = sandbox.find(cluster.options.run_dir, cluster.options.name)
    with node_credentials(cluster, "spy", tmp_path) as board:
        spy = subprocess.Popen(sandbox.enter(handle, [*command, *board]), stdout=subprocess.PIPE, text=True)
        eventually(lambda: cluster.pid_of("mosquitto_sub"), "mosquitto_sub is running")
        for number in range(20):
            service = {"metadata": {"name": f"svc-{number}"}, "spec": {"ports": [{"port": 80}]}}
            cluster.api.json("POST", f"/api/v1/namespaces/{namespace_name}/services", service)
            # Spread the changes, because mosquitto_sub does not report when it has subscribed.
            time.sleep(0.3)
        lines = spy.communicate(timeout=30)[0].splitlines()
    import msgspec  # noqa: PLC0415 - only this test needs it

    topics = {line.split()[0] for line in lines}
    assert topics
    prefix = f"ek/{cluster.options.name}/"
    assert all(topic.startswith((f"{prefix}all/", f"{prefix}n/spy/")) for topic in topics), topics
    for line in lines:
        version, _epoch, _seq, _kind, _body = msgspec.msgpack.decode(bytes.fromhex(line.split()[1]))
        assert version == 1


@pytest.mark.long
def test_edgekube_cli_manages_workloads_and_tokens_without_kubectl(cluster, namespace_name):
    from tests.support.e2e.manifests import WEB, sleeper  # noqa: PLC0415

    def edgekube(*args, stdin=""):
        result = without_kubectl("-n", namespace_name, *args, stdin=stdin)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def without_kubectl(*args, stdin=""):
        return cluster.run(["env", "PATH=", str(BIN / "edgekube"), *args], stdin=stdin)

    assert "deployment.apps/web created" in edgekube("apply", "-f", "-", stdin=WEB)
    cluster.kubectl("-n", namespace_name, "rollout", "status", "deployment/web")
    assert "deployment.apps/web unchanged" in edgekube("apply", "-f", "-", stdin=WEB)
    assert edgekube("get", "deploy").split()[:2] == ["NAME", "READY"]
    assert "edge1" in edgekube("get", "pods", "-o", "wide")
    assert edgekube("get", "svc", "web", "-o", "name") == "service/web\n"
    assert "kind: Deployment" in edgekube("get", "deploy/web", "-o", "yaml")
    pod = edgekube("get", "pods", "-o", "name").split()[0]
    assert "started" in edgekube("logs", pod, "-c", "web")
    edgekube("apply", "-f", "-", stdin=sleeper("box"))
    cluster.kubectl("-n", namespace_name, "wait", "--for=condition=Ready", "pod/box", "--timeout=60s")
    code = without_kubectl("exec", "-n", namespace_name, "box", "--", "sh", "-c", "echo out; exit 4")
    assert (code.stdout, code.returncode) == ("out\n", 4)
    assert "deleted" in edgekube("delete", "deployment/web", "pod/box")
    assert "Server Version: v1.37" in without_kubectl("version").stdout
    unknown_type = without_kubectl("get", "gizmos")
    assert (unknown_type.returncode, unknown_type.stderr) == (
        1,
        'error: the server doesn\'t have a resource type "gizmos"\n',
    )
    assert cluster.edgekube(
        "user", "kubeconfig", "--data-dir", str(cluster.options.data_dir)
    ).stdout.startswith("apiVersion: v1")
    token = cluster.edgekube("token", "add").stdout.strip()
    assert token.startswith("edge1::")
    assert token.split("::")[2].split(".")[0] in cluster.edgekube("token", "list").stdout
