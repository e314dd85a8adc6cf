"""Tests ssh, scp and Ansible through `nodes/ssh`, with Debian's real OpenSSH server.

The API server and the agent's stream handler run in the test process. The SSH server runs in a temporary copy
of a Debian root file system, and listens on the loopback address.
"""

import asyncio
import hashlib
import json
import os
import shutil
import socket
import subprocess

import pytest

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from tests.support.machines.bundles import BIN
from tests.support.machines.images import Image, run
from tests.support.paths import REPO_ROOT
from tests.support.ports import free_port
from tests.support.served_api import add_node
from tests.support.ssh_node import EDGEKUBE, ssh_node
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(1200)

IMAGE = Image("trixie")
SSHD_SCRIPT = """
mount -t tmpfs tmpfs layer && mkdir layer/upper layer/work layer/root
mount -t overlay -o lowerdir=$0,upperdir=layer/upper,workdir=layer/work overlay layer/root
cp key.pub layer/root/etc/ssh/authorized_keys && cd layer/root
mount --rbind /dev dev && mount -t proc proc proc && mkdir -p run/sshd
exec chroot . /usr/sbin/sshd -D -e -o ListenAddress=127.0.0.1:$1 -o UsePAM=no
"""
# The first run of this script ends its own SSH session, as a restart of the agent would.
DISCONNECT_ONCE = """
session=$$
until grep -q ^sshd /proc/$session/comm; do session=$(($(ps -o ppid= -p $session))); done
test -e ran || { touch ran; kill -KILL $session; }
echo finished
"""


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture(scope="module")
def sshd(tmp_path_factory):
    """Yield the port of an SSH server, and the private key that it accepts for root."""
    folder = tmp_path_factory.mktemp("sshd")
    (folder / "layer").mkdir()
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key")
    port = free_port()
    command = [
        "unshare",
        "--mount",
        "--pid",
        "--kill-child",
        "sh",
        "-ec",
        SSHD_SCRIPT,
        IMAGE.root(),
        str(port),
    ]
    with subprocess.Popen(command, cwd=folder) as process:
        try:
            eventually(lambda: is_listening(port), "the SSH server listens")
            yield port, folder / "key"
        finally:
            process.kill()


@pytest.fixture
async def node(schemas, tmp_path, sshd):
    # The name of the home directory needs quoting in OpenSSH's options and in the shell.
    home = tmp_path / "Ann's 100%h home"
    home.mkdir()
    async with ssh_node(schemas, home, port=sshd[0], host_key_dir=IMAGE.root() / "etc/ssh") as found:
        yield found


async def node_ssh(node, sshd, script, **options):
    arguments = ("-F", "/dev/null", "-oBatchMode=yes", "-p", str(node.port), "-i", sshd[1], script)
    return await node.cluster.run(
        EDGEKUBE, "node", "ssh", "root@pi-1", "--", *arguments, env=node.env, **options
    )


async def test_node_ssh_passes_on_input_output_and_exit_code(node, sshd):
    assert await node_ssh(node, sshd, "tr a-z A-Z; exit 7", stdin="hello", code=7) == "HELLO"


@pytest.mark.attack("pod", "answers on the node's SSH port with its own host key")
async def test_ssh_accepts_only_the_keys_that_the_agent_reports_now(node, sshd, tmp_path):
    assert await node_ssh(node, sshd, "echo in") == "in\n"
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "ssh_host_ed25519_key")
    node.agent.configure(ssh_host_key_dir=tmp_path)
    assert "Host key verification failed" in await node_ssh(node, sshd, "echo in", code=255)


async def test_scp_copies_a_file_of_the_size_of_the_package_with_the_printed_settings(node, sshd, tmp_path):
    cluster = node.cluster
    (tmp_path / "config").write_text(await cluster.run(EDGEKUBE, "node", "ssh-config", env=node.env))
    data = os.urandom(45 << 20)
    (tmp_path / "sent").write_bytes(data)
    scp = ("scp", "-F", tmp_path / "config", "-oBatchMode=yes", "-P", str(node.port), "-i", sshd[1])
    # The settings must not depend on the variable KUBECONFIG.
    await cluster.run(*scp, tmp_path / "sent", "root@pi-1.edgekube:file", seconds=600)
    await cluster.run(*scp, "root@pi-1.edgekube:file", tmp_path / "received", seconds=600)
    received = await asyncio.to_thread((tmp_path / "received").read_bytes)
    assert hashlib.sha256(received).digest() == hashlib.sha256(data).digest()


async def test_inventory_plugin_reaches_nodes_that_share_an_address_and_reconnects(node, sshd, tmp_path):
    cluster = node.cluster
    await add_node(cluster.client, "pi-2")
    labels = {"metadata": {"labels": {"edgekube.io/ssh-port": "22"}}}
    await cluster.client.patch(core.NODES, Key("", "pi-2"), labels)
    for name in ("pi-1", "pi-2"):
        status = {"status": {"addresses": [{"type": "InternalIP", "address": "192.168.8.2"}]}}
        await cluster.client.patch(core.NODES, Key("", name), status, subresource="status")
    shutil.copytree(REPO_ROOT / "ansible", tmp_path / "ansible_collections/edgekube/fleet")
    source = {"plugin": "edgekube.fleet.cluster", "program": str(EDGEKUBE)}
    (tmp_path / "edgekube.yml").write_text(json.dumps(source))
    env = node.env | {
        "LC_ALL": "C.UTF-8",
        "ANSIBLE_COLLECTIONS_PATH": str(tmp_path),
        "ANSIBLE_SSH_ARGS": "-F /dev/null",
        "ANSIBLE_PRIVATE_KEY_FILE": str(sshd[1]),
        "ANSIBLE_REMOTE_USER": "root",
        "ANSIBLE_PYTHON_INTERPRETER": "/usr/bin/python3",
        "ANSIBLE_PIPELINING": "true",
    }
    inventory = ("-i", tmp_path / "edgekube.yml")
    listed = await cluster.run(BIN / "ansible", "agent", *inventory, "--list-hosts", env=env)
    assert listed.split()[-3:] == ["(2):", "pi-1", "pi-2"], listed

    task = ("pi-1", *inventory, "-m", "edgekube.fleet.shell", "-a", json.dumps({"cmd": DISCONNECT_ONCE}))
    output = await cluster.run(
        BIN / "ansible", *task, "-e", "edgekube_reconnect_seconds=300", env=env, seconds=600
    )
    assert ("finished" in output, node.agent.streams) == (True, 2)
    await node_ssh(node, sshd, "rm ran")
    assert "UNREACHABLE" in await cluster.run(BIN / "ansible", *task, env=env, code=4, seconds=600)
