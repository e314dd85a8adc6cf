"""Tests that the WireGuard tunnel returns after another program has changed it."""

import json
import subprocess
from contextlib import closing
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from edgekube.host.network.netlink.rtnetlink import Rtnetlink
from edgekube.host.network.wireguard import linux
from edgekube.host.network.wireguard.base import DEVICE, MTU, TRAP, TunnelPeer
from edgekube.host.network.wireguard.trap import PacketTrap
from tests.support.network.node_namespace import ADDRESSING

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("namespace")]

PEER = TunnelPeer(bytes(range(32)), ("10.244.2.0/24",))


def shell(line: str) -> str:
    return subprocess.run(["sh", "-c", line], check=True, capture_output=True, text=True, timeout=20).stdout


def mtu_of(name: str) -> int:
    return json.loads(shell(f"ip -json link show {name}"))[0]["mtu"]


async def test_device_routes_and_peers_of_an_open_tunnel_are_restored(monkeypatch):
    async def find_relay(*_arguments, **_options):
        return "127.0.0.1", 9

    monkeypatch.setattr(linux, "find_relay", find_relay)
    shell("ip link set lo up && ip address add 10.244.1.1/32 dev lo")
    async with linux.open_tunnel(["10.244.1.1"]) as tunnel:
        await tunnel.connect(["127.0.0.1"], 9, secret=bytes(16))
        await tunnel.set_peers([PEER])
        for damage in (
            "ip route del 10.244.2.0/24",
            f"ip link set {DEVICE} down",
            f"ip link set {DEVICE} mtu 1400",
        ):
            shell(damage)
            await tunnel.set_peers([PEER])
            assert DEVICE in shell("ip route show 10.244.2.0/24"), damage
            assert mtu_of(DEVICE) == MTU, damage
        await tunnel._in_thread(lambda: tunnel._control.remove_peer(PEER.key))
        assert not await tunnel.counters()
        await tunnel.set_peers([PEER])
        assert list(await tunnel.counters()) == [PEER.key]


async def test_mtu_of_the_trap_is_restored():
    trap = PacketTrap(lambda _destination, _packet: None)
    async with Rtnetlink() as kernel:
        await trap.ensure(kernel, ADDRESSING, cidrs=[])
        try:
            shell(f"ip link set {TRAP} mtu 1400")
            await trap.ensure(kernel, ADDRESSING, cidrs=[])
            assert mtu_of(TRAP) == MTU
        finally:
            trap.close()


async def test_ipv6_routes_are_added_although_new_interfaces_have_ipv6_switched_off(monkeypatch):
    monkeypatch.setattr(linux, "find_relay", AsyncMock(return_value=("127.0.0.1", 9)))
    shell("ip link set lo up && ip address add fd00:1::1/128 dev lo nodad")
    shell("echo 1 > /proc/sys/net/ipv6/conf/default/disable_ipv6")
    with closing(PacketTrap(lambda _destination, _packet: None)) as trap:
        async with Rtnetlink() as kernel:
            await trap.ensure(kernel, replace(ADDRESSING, pod_cidr6="fd00:1::/64"), cidrs=["fd00::/16"])
        assert TRAP in shell("ip -6 route show fd00::/16")
    async with linux.open_tunnel(["fd00:1::1"]) as tunnel:
        await tunnel.connect(["127.0.0.1"], 9, secret=bytes(16))
        await tunnel.set_peers([TunnelPeer(PEER.key, ("fd00:2::/64",))])
        assert DEVICE in shell("ip -6 route show fd00:2::/64")
