"""Tests that the pod network returns after another program has changed it in the real kernel."""

import json
import os
import subprocess
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

from edgekube.host.network import netns
from edgekube.host.network.base import Attachment, Bandwidth
from edgekube.host.network.pods.linux import LinuxPodNetwork
from tests.support.network.interfaces import has_changed
from tests.support.network.node_namespace import DUAL, IPV6, TCP, Servers, ask, linux6

pytestmark = pytest.mark.root

POD = "ek0af40102"
NOTIFIED_DAMAGE = (
    "ip route del 10.244.1.2",
    "ip route del fd00:10:244:1::af4:102",
    "ip route replace blackhole 10.244.1.2",
    f"ip link set {POD} down",
    f"ip link set {POD} mtu 1300",
    f"ip link set {POD} address 02:00:00:00:00:07",
    f"ip link set {POD} master lan0",
    f"ip address del fd00:10:244:1::1/128 dev {POD}",
    f"tc qdisc del dev {POD} root",
    f"tc filter del dev {POD} egress",
    f"ip link del {POD}",
    f"ip link set {POD} down && ip link set {POD} name other",
    "ip address del 10.96.0.10/32 dev ek0",
    "ip route del 10.96.0.0/16",
    "ip link set ek0 down",
    "ip link del ek0",
    "echo 0 > /proc/sys/net/ipv4/ip_forward",
    f"echo 0 > /proc/sys/net/ipv4/conf/{POD}/forwarding",
    f"echo 1 > /proc/sys/net/ipv6/conf/{POD}/disable_ipv6",
    "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6",
)
SETTINGS = {
    f"ipv4/conf/{POD}/rp_filter": "2",
    f"ipv4/conf/{POD}/route_localnet": "0",
    f"ipv4/conf/{POD}/accept_redirects": "1",
    f"ipv6/conf/{POD}/accept_ra": "2",
    "ipv4/conf/all/send_redirects": "1",
}
"""Sysctls of the agent, each with a value that another program may write."""


def shell(line: str) -> str:
    return subprocess.run(["sh", "-c", line], check=True, capture_output=True, text=True, timeout=20).stdout


def kernel_state() -> set[object]:
    """Describe the host's side of the pod network, without the values that the kernel chooses."""
    listing = shell("printf 'address\\nroute show table all proto 69\\n' | ip -json -details -batch -")
    links, routes = map(json.loads, listing.splitlines())
    state: set[object] = {(route["dst"], route.get("dev")) for route in routes}
    for link in links:
        name = link["ifname"]
        state.add((name, "UP" in link["flags"], link["mtu"], link["qdisc"], link.get("master")))
        state.add((name, name == POD and link["address"]))
        state |= {(name, each["local"]) for each in link["addr_info"] if each["scope"] == "global"}
    for path in (*SETTINGS, "ipv4/ip_forward", f"ipv4/conf/{POD}/forwarding"):
        file = Path("/proc/sys/net", path)
        state.add((path, file.exists() and file.read_text()))
    return state


async def attach(network: LinuxPodNetwork) -> Attachment:
    return await network.attach("uid", "web", sysctls={}, bandwidth=Bandwidth(ingress=10**9), loopback=True)


@pytest.fixture
async def network(namespace, tmp_path) -> AsyncIterator[LinuxPodNetwork]:
    shell("ip link add lan0 type bridge && ip address add 10.50.0.1/24 dev lan0 && ip link set lan0 up")
    with closing(linux6(namespace, tmp_path)) as created:
        await created.prepare()
        await attach(created)
        await created.set_peers({})
        yield created


def assert_reachable(pod: Attachment) -> None:
    for address, servers in zip(pod.addresses, (Servers(), Servers(IPV6)), strict=True):
        port = 8086 if ":" in address else 8084
        servers.start(Path(pod.netns), "web", port=port)
        try:
            assert ask((address, port), TCP).startswith("web ")
        finally:
            servers.stop()


async def test_every_change_by_another_program_is_noticed_and_repaired(network):
    expected = kernel_state()
    for damage in NOTIFIED_DAMAGE:
        await has_changed(network)
        shell(damage)
        assert await has_changed(network), damage
        await network.set_peers({})
        assert kernel_state() == expected, damage
    assert_reachable(*await network.list())


async def test_changed_sysctls_are_restored(network):
    expected = kernel_state()
    for path, value in SETTINGS.items():
        Path("/proc/sys/net", path).write_text(value)
    assert len(kernel_state() - expected) == len(SETTINGS)
    await network.set_peers({})
    assert kernel_state() == expected


async def test_own_work_causes_no_further_repair(network):
    await has_changed(network)
    await network.attach("other", "web", sysctls={})
    await network.set_peers({})
    await network.detach("other")
    assert not await has_changed(network)
    shell("ip route del 10.244.1.2")
    assert await has_changed(network)


async def test_repair_keeps_the_routes_that_a_pod_has_set_in_its_own_namespace(network):
    (pod,) = await network.list()
    inside = f"ip -netns {Path(pod.netns).name} route"
    shell(f"{inside} replace blackhole default && ip link set {POD} down")
    await network.set_peers({})
    assert "blackhole default" in shell(inside)
    assert POD in shell("ip route show 10.244.1.2")


@pytest.mark.parametrize("restarts", [False, True])
async def test_running_pod_keeps_its_namespace_when_the_file_is_deleted(
    network, namespace, tmp_path, restarts
):
    (pod,) = await network.list()
    path = Path(pod.netns)
    identity = path.stat().st_ino
    with netns.run_inside(path, lambda: subprocess.Popen(["cat"], stdin=subprocess.PIPE)):
        netns.remove(path)
        if restarts:
            with closing(linux6(namespace, tmp_path)) as again:
                await again.prepare()
                await attach(again)
        else:
            await network.set_peers({})
        assert path.stat().st_ino == identity


async def test_routing_rules_have_the_protocol_that_systemd_networkd_does_not_delete(network):
    rules = json.loads(shell(f"ip -json -details rule show to {DUAL.cluster_cidr}"))
    assert [rule["protocol"] for rule in rules] == ["kernel"]
    await network.clear()
    assert DUAL.cluster_cidr not in shell("ip rule")


async def test_running_pod_keeps_its_namespace_when_the_file_and_the_veth_pair_are_deleted(network):
    (pod,) = await network.list()
    path = Path(pod.netns)
    identity = path.stat().st_ino
    with netns.run_inside(path, lambda: subprocess.Popen(["cat"], stdin=subprocess.PIPE)):
        netns.remove(path)
        shell(f"ip link del {POD}")
        await network.set_peers({})
        assert path.stat().st_ino == identity
    assert_reachable(pod)
    await network.detach("uid")
    assert f"net:[{identity}]" not in shell(f"ls -l /proc/{os.getpid()}/fd/")


async def test_restart_keeps_the_default_route_of_a_vpn_client_in_a_pod(network, namespace, tmp_path):
    (pod,) = await network.list()
    inside = f"ip -netns {Path(pod.netns).name} route"
    assert "default via" in shell(inside)
    shell(f"{inside} replace blackhole default")
    with closing(linux6(namespace, tmp_path)) as again:
        await again.prepare()
        await attach(again)
    assert "default via" not in shell(inside)


async def test_pod_gets_both_addresses_on_a_host_that_boots_with_ipv6_switched_off(namespace, tmp_path):
    shell("echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
    with closing(linux6(namespace, tmp_path)) as network:
        await network.prepare()
        assert_reachable(await attach(network))
