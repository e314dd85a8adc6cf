"""Tests that a real server follows the address of its machine."""

import asyncio
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from edgekube.api.types import core_v1
from edgekube.config.settings.server import options_of
from edgekube.host.network.netlink.host_addresses import LinuxHostAddresses
from edgekube.server.app.address import ServerAddressFollower
from tests.support.network.interfaces import add_lan_and_modem

BIN = Path(sys.executable).parent
LAN = "10.9.0.1/24", "10.9.0.7/24"


def ip(*args):
    subprocess.run(["ip", *args], check=True)


@pytest.fixture
def machine():
    """Create a network namespace that simulates a machine on a LAN, and yield its name."""
    name = f"ekt-{uuid.uuid4().hex[:8]}"
    ip("netns", "add", name)
    ip("-n", name, "link", "set", "lo", "up")
    ip("-n", name, "link", "add", "lan0", "type", "veth", "peer", "name", "far0")
    ip("-n", name, "addr", "add", LAN[0], "dev", "lan0")
    for end in ("far0", "lan0"):
        ip("-n", name, "link", "set", end, "up")
    yield name
    ip("netns", "del", name)


@pytest.mark.root
async def test_kubernetes_endpoint_slice_follows_server_address_change(machine, tmp_path):
    in_namespace = ("ip", "netns", "exec", machine)
    command = (
        *in_namespace,
        sys.executable,
        "-m",
        "edgekube.cli.main",
        "server",
        "--data-dir",
        str(tmp_path),
    )
    with (tmp_path / "log").open("wb") as log:
        server = await asyncio.create_subprocess_exec(*command, stderr=log)

    async def is_advertised(address):
        """Return True if the API server responds at `address` and advertises that address."""
        host = address.partition("/")[0]
        process = await asyncio.create_subprocess_exec(
            *in_namespace,
            str(BIN / "kubectl"),
            f"--kubeconfig={tmp_path}/admin.kubeconfig",
            f"--server=https://{host}:6443",
            "get",
            "endpointslice",
            "kubernetes",
            "-o=jsonpath={.endpoints[0].addresses[0]}",
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        return (await process.communicate())[0].decode() == host

    try:
        for step, address in enumerate(LAN):
            if step:
                ip("-n", machine, "addr", "del", LAN[0], "dev", "lan0")
                ip("-n", machine, "addr", "add", address, "dev", "lan0")
            async with asyncio.timeout(90):
                while not await is_advertised(address):
                    await asyncio.sleep(0.5)
    finally:
        server.terminate()
        await server.wait()


@pytest.mark.root
async def test_server_moves_to_the_lan_of_its_nodes_and_keeps_it_after_a_restart(namespace, tmp_path):
    add_lan_and_modem()
    file = tmp_path / "address"
    file.write_bytes(b"\xffdamaged")
    first = (await asyncio.to_thread(options_of, {"data-dir": tmp_path})).advertise
    assert first == "192.168.8.100"
    # The second node is at another site, which uses the same subnet as the modem.
    nodes = [
        core_v1.Node(
            status=core_v1.NodeStatus(addresses=(core_v1.NodeAddress(type="InternalIP", address=each),))
        )
        for each in ("192.168.1.3", "192.168.8.3")
    ]
    ip("neighbor", "add", "192.168.1.3", "lladdr", "02:00:00:00:00:03", "dev", "eth0", "nud", "stale")
    moves = asyncio.Queue[str]()
    follower = ServerAddressFollower(first, moves.put, file=file, nodes=nodes)
    async with LinuxHostAddresses() as host, asyncio.timeout(10), asyncio.TaskGroup() as group:
        running = group.create_task(follower.run(host, host.neighbors))
        assert await moves.get() == "192.168.1.10"
        while file.read_bytes() != b"192.168.1.10\n":
            await asyncio.sleep(0.01)
        running.cancel()
    assert (await asyncio.to_thread(options_of, {"data-dir": tmp_path})).advertise == "192.168.1.10"
