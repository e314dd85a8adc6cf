"""`edgekube up` and `down`, and what they leave behind."""

import contextlib
import json
import os
import re
import subprocess
import sys
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path

import pytest

from edgekube.api.edge.boards import KEY_ANNOTATION
from edgekube.lib import pki
from edgekube.machine import sandbox
from edgekube.machine.up import UpError, down, listen, up
from tests.support.e2e.harness import BIN, free_port, running_cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


def footprint(name):
    """What a cluster could leave on the host."""

    def lines(*command):
        return sorted(
            subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines()
        )

    def command_line(entry):
        try:
            return (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode()
        except OSError:
            return ""

    def ours(found):
        """Leave out what other tests mount, and network namespaces with names that neither we nor podman give."""
        return [line for line in found if not re.search(r"ekt-|/run/netns/(?!ek-|netns-)", line)]

    processes = [
        line
        for entry in Path("/proc").iterdir()
        if entry.name.isdigit() and name in (line := command_line(entry))
    ]
    return {
        "netns": ours(sorted(map(str, Path("/run/netns").glob("*")))),
        "links": lines("ip", "-o", "link"),
        "mounts": ours(sorted(Path("/proc/self/mounts").read_text().splitlines())),
        "tables": lines("nft", "list", "tables"),
        "containers": lines("podman", "ps", "-a", "-q"),
        # Not glob: other tests' cgroups vanish meanwhile.
        "cgroups": sorted(
            path for path, _, _ in os.walk("/sys/fs/cgroup") if Path(path).name.startswith(name)
        ),
        "processes": sorted(processes),
    }


@pytest.mark.long
def test_up_demo_up_again_and_down_without_a_trace(tmp_path):
    name = f"ek-trace-{os.getpid()}"
    before = footprint(name)
    with running_cluster(tmp_path, name="ek-trace") as cluster:
        assert cluster.options.name == name
        assert "Hello from demo-" in cluster.run_demo()
        pids = cluster.pid_of("edgekube.cli.main server"), cluster.pid_of("edgekube.cli.main agent")
        up(cluster.options, print)
        assert (cluster.pid_of("edgekube.cli.main server"), cluster.pid_of("edgekube.cli.main agent")) == pids
        # Nothing but cgroups and processes shows outside even while it runs.
        during = footprint(name)
        for what in ("netns", "links", "mounts", "tables", "containers"):
            assert during[what] == before[what], what
    assert footprint(name) == before
    down(cluster.options, print)
    # What was stored is there again after the next start.
    up(cluster.options, print)
    try:
        assert "demo" in cluster.kubectl("get", "deployments", "-o", "name")
        assert "Hello from demo-" in cluster.run_demo()
    finally:
        down(cluster.options, print)
    assert footprint(name) == before


def test_taken_port_is_named():
    port = free_port()
    with (
        listen(port),
        pytest.raises(
            UpError, match=rf"127\.0\.0\.1:{port}: Address already in use; see who has it: ss -ltnp"
        ),
    ):
        listen(port)


def test_the_agent_holds_no_connection_but_the_brokers(cluster):
    pid = cluster.pid_of("edgekube.cli.main agent")
    inner = next(
        line.split()[-1]
        for line in Path(f"/proc/{pid}/status").read_text().splitlines()
        if line.startswith("NSpid")
    )
    out = eventually(
        lambda: cluster.inside("ss", "-Htnp", "state", "established").stdout, "there are connections"
    )
    mine = [line for line in out.splitlines() if f"pid={inner}," in line]
    assert len(mine) == 1, out
    assert mine[0].split()[3].endswith(":8883")


@contextlib.contextmanager
def as_board(cluster, name, folder):
    """Add a Node; yield the arguments with which mosquitto's clients are its board."""
    key_digest = sha256(name.encode()).hexdigest()
    meta = {"name": name, "annotations": {KEY_ANNOTATION: key_digest}}
    node = {"apiVersion": "v1", "kind": "Node", "metadata": meta, "spec": {"unschedulable": True}}
    cluster.kubectl("create", "-f", "-", stdin=json.dumps(node))
    tls = cluster.paths.tls
    authority = pki.KeyPair.load(tls / "broker-ca.crt", tls / "broker-ca.key")
    certificate = folder / f"{name}.crt"
    key = folder / f"{name}.key"
    pki.issue(authority, pki.Subject(name=key_digest[:32]), datetime.now(UTC)).save(certificate, key)
    acl = cluster.paths.broker / "acl"
    eventually(lambda: f"/n/{name}/" in acl.read_text(), "the broker knows the board")
    try:
        yield ("--cafile", str(tls / "broker-ca.crt"), "--cert", str(certificate), "--key", str(key))
    finally:
        cluster.kubectl("delete", "node", name)


@pytest.mark.attack("user", "reads pods' files with an account on the board")
def test_other_users_of_a_machine_enter_no_folder_with_secrets(cluster):
    data = cluster.options.data_dir
    folders = (data / "server", data / "agent", data / "logs", "/run/edgekube-node")
    assert cluster.inside("stat", "-c", "%a", *map(str, folders)).stdout.split() == ["700"] * 4


def test_no_program_but_the_server_inherits_the_apis_listening_socket(cluster):
    port = f":{cluster.options.port:04X} 00000000:0000 0A "

    def inodes():
        """The table repeats and skips lines while other sockets come and go."""
        return {line.split()[9] for line in Path("/proc/net/tcp").read_text().splitlines() if port in line}

    (inode,) = eventually(inodes, "the socket is listed")
    holders = set()
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if any(os.readlink(fd) == f"socket:[{inode}]" for fd in (process / "fd").iterdir()):
                holders.add((process / "cmdline").read_bytes().decode().replace("\0", " "))
    assert any("edgekube.cli.main server" in line for line in holders)
    others = [
        line for line in holders if " server " not in line and "edgekube.machine.supervisor" not in line
    ]
    assert not others


STRANGER = """
import socket, sys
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


def test_a_thousand_idle_strangers_keep_no_board_and_no_user_out(cluster, tmp_path):
    """They outnumber the open files a program may have by default."""
    handle = sandbox.find(cluster.options.run_dir, cluster.options.name)
    strangers = [
        subprocess.Popen(
            sandbox.enter(handle, [sys.executable, "-c", STRANGER, port]),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for port in ("6443", "8883")
    ]
    try:
        assert [stranger.stdout.readline() for stranger in strangers] == ["connected\n"] * 2
        assert cluster.kubectl("get", "--raw", "/readyz") == "ok"
        # A new connection to the broker, as a board that comes back makes it.
        with as_board(cluster, "back", tmp_path) as board:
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
            eventually(lambda: cluster.inside(*command).returncode == 0, "a board is heard", seconds=10)
    finally:
        for stranger in strangers:
            stranger.communicate(timeout=30)


def test_the_wire_is_msgpack_and_a_node_reads_only_its_own(cluster, space, tmp_path):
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
    with as_board(cluster, "spy", tmp_path) as board:
        spy = subprocess.Popen(sandbox.enter(handle, [*command, *board]), stdout=subprocess.PIPE, text=True)
        eventually(lambda: cluster.pid_of("mosquitto_sub"), "the spy listens")
        for number in range(20):
            cluster.kubectl("-n", space, "create", "service", "clusterip", f"svc-{number}", "--tcp=80:80")
        lines = spy.communicate(timeout=30)[0].splitlines()
    import msgspec  # noqa: PLC0415 - this test only

    topics = {line.split()[0] for line in lines}
    assert topics
    prefix = f"ek/{cluster.options.name}/"
    assert all(topic.startswith((f"{prefix}all/", f"{prefix}n/spy/")) for topic in topics), topics
    for line in lines:
        version, _epoch, _seq, _kind, _body = msgspec.msgpack.decode(bytes.fromhex(line.split()[1]))
        assert version == 1


def test_a_snapshot_brings_a_lost_state_back(tmp_path):
    with running_cluster(tmp_path, name="ek-snap") as cluster:
        options = cluster.options
        cluster.kubectl("create", "configmap", "kept", "--from-literal=a=1")
        cluster.kubectl("create", "secret", "generic", "kept", "--from-literal=a=secret")
        assert "saved" in cluster.edgekube("snapshot", "save", str(tmp_path / "backup")).stdout
        cluster.kubectl("delete", "configmap/kept", "secret/kept")
        assert "are encrypted with a new key" in cluster.edgekube("secrets-encrypt", "rotate-keys").stdout
        assert "AES-GCM" in cluster.edgekube("secrets-encrypt", "status").stdout
        down(options, print)
        folder = str(options.data_dir / "server")
        result = cluster.edgekube("snapshot", "restore", str(tmp_path / "backup"), "--data-dir", folder)
        assert "restored" in result.stdout, result.stderr
        up(options, print)
        assert cluster.kubectl("get", "configmap", "kept", "-o", "jsonpath={.data.a}") == "1"
        assert cluster.kubectl("get", "secret", "kept", "-o", "jsonpath={.data.a}") == "c2VjcmV0"


@pytest.mark.long
def test_cli(cluster, space):
    from tests.support.e2e.manifests import WEB, sleeper  # noqa: PLC0415

    def edgekube(*words, stdin=""):
        result = without_kubectl("-n", space, *words, stdin=stdin)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def without_kubectl(*words, stdin=""):
        return cluster.run(["env", "PATH=", str(BIN / "edgekube"), *words], stdin=stdin)

    assert "deployment.apps/web created" in edgekube("apply", "-f", "-", stdin=WEB)
    cluster.kubectl("-n", space, "rollout", "status", "deployment/web")
    assert "deployment.apps/web unchanged" in edgekube("apply", "-f", "-", stdin=WEB)
    assert edgekube("get", "deploy").split()[:2] == ["NAME", "READY"]
    assert "edge1" in edgekube("get", "pods", "-o", "wide")
    assert edgekube("get", "svc", "web", "-o", "name") == "service/web\n"
    assert "kind: Deployment" in edgekube("get", "deploy/web", "-o", "yaml")
    pod = edgekube("get", "pods", "-o", "name").split()[0]
    assert "started" in edgekube("logs", pod, "-c", "web")
    edgekube("apply", "-f", "-", stdin=sleeper("box"))
    cluster.kubectl("-n", space, "wait", "--for=condition=Ready", "pod/box", "--timeout=60s")
    code = without_kubectl("exec", "-n", space, "box", "--", "sh", "-c", "echo out; exit 4")
    assert (code.stdout, code.returncode) == ("out\n", 4)
    eventually(
        lambda: "box" in cluster.kubectl("top", "pods", "-n", space, check=False).partition("NAME")[2],
        "there are metrics",
    )
    assert "deleted" in edgekube("delete", "deployment/web", "pod/box")
    assert "Server Version: v1.37" in without_kubectl("version").stdout
    wrong = without_kubectl("get", "gizmos")
    assert (wrong.returncode, wrong.stderr) == (
        1,
        'error: the server doesn\'t have a resource type "gizmos"\n',
    )
    assert cluster.edgekube("kubeconfig", "--data-dir", str(cluster.options.data_dir)).stdout.startswith(
        "apiVersion: v1"
    )
    token = cluster.edgekube("token", "create").stdout.strip()
    assert token.startswith("edge1::")
    assert token.split("::")[2].split(".")[0] in cluster.edgekube("token", "list").stdout
