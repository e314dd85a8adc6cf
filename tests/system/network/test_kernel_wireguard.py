"""Tests the kernel's WireGuard between pods on two nodes that have the same address behind NAT.

It runs in tools/vm, through `make system-test SUITE=network`.
"""

import asyncio
import os
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from edgekube.host.network import netns
from edgekube.host.network.base import Backend, ForwardingRule, Frontend, Transport
from edgekube.host.network.config import NodeNetworkConfig
from edgekube.host.network.netlink.rtnetlink import Rtnetlink
from edgekube.host.network.nftables.service_layout import ClusterCidrs
from edgekube.host.network.nftables.service_rules import NftablesServiceRules
from edgekube.host.network.pods.linux import LinuxPodNetwork
from edgekube.host.network.wireguard.base import TunnelPeer
from edgekube.host.network.wireguard.linux import open_tunnel
from edgekube.host.network.wireguard.trap import PacketTrap
from edgekube.lab.link_setup import NAT

pytestmark = [pytest.mark.timeout(1500), pytest.mark.vm]

CIDRS = {"cluster_cidr": "10.244.0.0/16", "service_cidr": "10.96.0.0/16"}
SERVICE = ("10.96.0.7", 80)
TIMEOUT_SECONDS = 300
SITE_SETUP_SCRIPT = """
ip netns add {nat}; ip netns add {board}
ip link add p{n} type veth peer wan netns {nat}; ip address add 10.50.{n}.1/24 dev p{n}; ip link set p{n} up
ip -n {nat} -batch - <<END
link add lan type veth peer eth0 netns {board}
address add 10.50.{n}.2/24 dev wan
address add 192.168.1.1/24 dev lan
link set wan up
link set lan up
route add default via 10.50.{n}.1
END
ip -n {board} -batch - <<END
address add 192.168.1.10/24 dev eth0
link set eth0 up
route add default via 192.168.1.1
END
ip netns exec {nat} sh -ec 'echo 1 > /proc/sys/net/ipv4/ip_forward; nft -f -'
"""


class Boards:
    """Two nodes that each run in a thread. The test exchanges their keys in place of the hub."""

    def __init__(self, folder, prefix, relay):
        self.folder = folder
        self.prefix = prefix
        self.relay = relay
        self.keys = {}
        self.barrier = threading.Barrier(2, timeout=TIMEOUT_SECONDS)

    def run(self, own):
        site = SITE_SETUP_SCRIPT.format(n=own, nat=f"{self.prefix}-nat{own}", board=f"{self.prefix}-{own}")
        subprocess.run(["sh", "-ec", site], input=NAT, text=True, check=True)
        netns.enter(Path(f"/run/netns/{self.prefix}-{own}"))
        asyncio.run(self.board(own, 3 - own))

    async def board(self, own, other):
        config = NodeNetworkConfig(pod_cidr=f"10.244.{own}.0/24", **CIDRS)
        network = LinuxPodNetwork(config, self.folder / str(own), prefix=f"{self.prefix}-")
        await network.prepare()
        pod = await network.attach(f"pod{own}", "pod", sysctls={})
        rules = NftablesServiceRules(ClusterCidrs(**CIDRS))
        rule = ForwardingRule("default/web", (Backend(f"10.244.{other}.2", 8080),), masquerade=own == 2)
        await rules.replace({Frontend(SERVICE[0], Transport.UDP, SERVICE[1]): rule})
        # Under emulation, loading the module may take longer than the default conntrack timeout.
        Path("/proc/sys/net/netfilter/nf_conntrack_udp_timeout").write_text(str(TIMEOUT_SECONDS))
        trapped = asyncio.Queue()
        trap = PacketTrap(lambda destination, packet: len(destination) == 4 and trapped.put_nowait(packet))
        async with Rtnetlink() as kernel:
            await trap.ensure(kernel, config, cidrs=[config.cluster_cidr])
        with udp_in(pod, 0) as client, udp_in(pod, 8080) as server:
            client.sendto(b"first", SERVICE)
            held = await trapped.get()
            async with open_tunnel(config.gateways) as tunnel:
                peer = await self.pair(tunnel, own, other)
                tunnel.send(peer, [held])
                for text in (b"first", b"large" * 1000):
                    data, source = server.recvfrom(9000)
                    assert (data, source[0]) == (text, "10.244.2.1" if other == 2 else "10.244.1.2")
                    server.sendto(b"answer", source)
                    assert client.recvfrom(100) == (b"answer", SERVICE)
                    client.sendto(b"large" * 1000, SERVICE)
                assert min((await tunnel.counters())[peer.key]) > 5000
                assert "wireguard" in subprocess.getoutput("ip -d link show ekwg")
                self.barrier.wait()
                await tunnel.set_peers([])
                assert not await tunnel.counters()
                assert "ekwg-trap" in subprocess.getoutput(f"ip route get 10.244.{other}.2")
        for part in (trap, rules, network):
            part.close()
        assert "ekwg" not in subprocess.getoutput("ip link")

    async def pair(self, tunnel, own, other):
        secret = bytes([own]) * 16
        self.keys[own] = tunnel.public_key
        self.relay.stdin.write(f"{secret.hex()} {tunnel.public_key.hex()}\n".encode())
        await tunnel.connect(["10.50.1.1"], 8883, secret=secret)
        self.barrier.wait()
        peer = TunnelPeer(self.keys[other], (f"10.244.{other}.0/24",))
        # The second peer has an invalid key, which a stolen board could report.
        await tunnel.set_peers([peer, TunnelPeer(bytes(32), ("10.244.9.0/24",))])
        self.barrier.wait()
        return peer


def udp_in(pod, port):
    udp = netns.run_inside(Path(pod.netns), lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    udp.settimeout(TIMEOUT_SECONDS / 5)
    udp.bind(("", port))
    return udp


def run_nodes(namespace, tmp_path):
    command = [sys.executable, "-m", "edgekube.host.network.wireguard.relay", "8883"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0) as relay, ThreadPoolExecutor(2) as pool:
        list(pool.map(Boards(tmp_path, namespace.name, relay).run, (1, 2)))


def test_service_reaches_pod_on_another_lan_over_wireguard_without_losing_first_packet(tmp_path):
    # Do not use the fixtures of conftest.py, because its imports take minutes under emulation.
    namespace = Path(f"/run/netns/ekt-wg{os.getpid()}")
    netns.create(namespace)
    try:
        netns.run_inside(namespace, lambda: run_nodes(namespace, tmp_path))
    finally:
        for each in namespace.parent.glob(f"{namespace.name}*"):
            netns.remove(each)
