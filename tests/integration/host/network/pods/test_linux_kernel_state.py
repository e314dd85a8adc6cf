"""Tests that write kernel state with edgekube's netlink code and read it back with iproute2 and nft."""

import asyncio
import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
from pyroute2.netlink.rtnl import RTMGRP_LINK

from edgekube.host.network import netns
from edgekube.host.network.base import Backend, ForwardingRule, Frontend, Peer, Transport
from edgekube.host.network.config import NodeNetworkConfig
from edgekube.host.network.netlink.rtnetlink_socket import RtnetlinkEvents
from edgekube.host.network.nftables.service_layout import ClusterCidrs
from edgekube.host.network.nftables.service_rules import NftablesServiceRules
from edgekube.host.network.pods.linux import LinuxPodNetwork

pytestmark = pytest.mark.root

ADDRESSING = NodeNetworkConfig(
    pod_cidr="10.244.1.0/24",
    cluster_cidr="10.244.0.0/16",
    service_cidr="10.96.0.0/16",
    addresses=("10.96.0.10",),
)


@pytest.fixture
def run(namespace):
    with asyncio.Runner() as runner:
        yield runner.run


def run_json(line: str) -> Any:
    return json.loads(
        subprocess.run(line.split(), check=True, capture_output=True, timeout=20).stdout or "[]"
    )


def links() -> set[str]:
    return {link["ifname"] for link in run_json("ip -json link")}


def routes() -> set[tuple[str, str | None]]:
    return {(route["dst"], route.get("gateway")) for route in run_json("ip -json route")}


def tables() -> set[str]:
    found = (item.get("table", {}).get("name") for item in run_json("nft --json list tables")["nftables"])
    return {name for name in found if name}


def test_attaching_pod_creates_interface_address_and_routes_and_detaching_removes_them(
    namespace, run, tmp_path
):
    network = LinuxPodNetwork(ADDRESSING, tmp_path, prefix=f"{namespace.name}-")
    run(network.prepare())
    pod = run(network.attach("uid-1", "web", sysctls={}))
    assert pod.interface in links()
    assert {(pod.address, None), ("10.96.0.0/16", None)} <= routes()

    def inside() -> None:
        (eth0,) = run_json("ip -json -4 address show dev eth0")
        assert [(item["local"], item["prefixlen"]) for item in eth0["addr_info"]] == [(pod.address, 32)]
        assert ("default", ADDRESSING.gateways[0]) in routes()

    netns.run_inside(Path(pod.netns), inside)
    run(network.detach("uid-1"))
    assert not Path(pod.netns).exists()
    assert pod.interface not in links()
    run(network.clear())


def test_route_to_lan_peer_is_added_and_removed_in_kernel(namespace, run, tmp_path):
    for line in (
        "ip link add lan0 type bridge",
        "ip address add 10.50.0.10/24 dev lan0",
        "ip link set lan0 up",
    ):
        subprocess.run(line.split(), check=True, timeout=20)
    network = LinuxPodNetwork(ADDRESSING, tmp_path, prefix=f"{namespace.name}-")
    run(network.prepare())
    run(network.set_peers({"other": Peer("10.50.0.11", "10.244.2.0/24")}))
    assert ("10.244.2.0/24", "10.50.0.11") in routes()
    run(network.set_peers({}))
    assert ("10.244.2.0/24", "10.50.0.11") not in routes()
    run(network.clear())


def test_masquerade_rules_are_restored_after_nftables_flush(namespace, run, tmp_path):
    network = LinuxPodNetwork(ADDRESSING, tmp_path, prefix=f"{namespace.name}-")
    run(network.prepare())
    assert "edgekube-pods" in tables()
    for repair in (network.restore(), network.set_peers({})):
        subprocess.run(["nft", "flush", "ruleset"], check=True)
        assert "edgekube-pods" not in tables()
        run(repair)
        assert "edgekube-pods" in tables()
    subprocess.run(["nft", "flush", "table", "ip", "edgekube-pods"], check=True)
    run(network.restore())
    listing = subprocess.run(
        ["nft", "list", "table", "ip", "edgekube-pods"], check=True, capture_output=True, text=True
    )
    assert "masquerade" in listing.stdout
    run(network.clear())


def test_service_rules_can_be_written_to_nftables_and_removed_again(namespace, run):
    rules = NftablesServiceRules(ClusterCidrs(service_cidr="10.96.0.0/16", cluster_cidr="10.244.0.0/16"))
    front = Frontend("10.96.0.20", Transport.TCP, 80)
    run(rules.replace({front: ForwardingRule("default/web:http", (Backend("10.244.1.2", 8080),))}))
    assert "edgekube" in tables()
    chains = {
        item["chain"]["name"] for item in run_json("nft --json list chains")["nftables"] if "chain" in item
    }
    assert any("10.96.0.20" in name for name in chains), chains
    run(rules.clear())
    assert "edgekube" not in tables()
    rules.close()


def test_netlink_notifications_for_pod_interfaces_are_filtered_in_the_kernel(run):
    async def notified_names() -> set[str]:
        notifications = asyncio.Queue()
        names = set()
        events = RtnetlinkEvents(
            RTMGRP_LINK, lambda message: notifications.put_nowait(message.get_attr("IFLA_IFNAME"))
        )
        events.start()
        run_json("ip link add ek0af40105 type veth peer name wl0af40105")
        run_json("ip link delete ek0af40105")
        run_json("ip link add eklast type bridge")
        async with asyncio.timeout(30):
            while "eklast" not in names:
                names.add(await notifications.get())
        events.close()
        return names

    assert run(notified_names()) == {"wl0af40105", "eklast"}
