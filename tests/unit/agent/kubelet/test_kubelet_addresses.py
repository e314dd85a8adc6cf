"""Test how a node chooses its IP addresses and reports changes to them."""

import asyncio
from dataclasses import replace

import pytest

from edgekube.host.network.base import Bandwidth, NodeAddress
from edgekube.host.network.node_address import (
    FALLBACK_IPV4,
    FALLBACK_IPV6,
    AddressPreference,
    NodeAddressLoop,
    choose_address,
    choose_secondary_address,
)
from edgekube.host.runtime.base import ContainerPhase
from edgekube.testing.network import MemoryHostAddresses, MemoryPodNetwork

ETH = NodeAddress("eth0", "192.168.1.10")
ETH6 = NodeAddress("eth0", "fd00::10")
WLAN = NodeAddress("wlan0", "192.168.1.20")
DOCKER = NodeAddress("docker0", "172.17.0.1")
LOCAL = NodeAddress("eth0", "169.254.7.7", default=True)
ANY = AddressPreference()


@pytest.mark.parametrize(
    ("addresses", "preference", "before", "chosen"),
    [
        ([], ANY, "", FALLBACK_IPV4),
        ([], ANY, "192.168.1.10", "192.168.1.10"),
        ([DOCKER, ETH, WLAN], ANY, "", "192.168.1.10"),
        ([DOCKER, ETH, WLAN._replace(default=True)], ANY, "", "192.168.1.20"),
        (
            [NodeAddress("tun0", "10.8.0.2", default=True), ETH._replace(default=True)],
            ANY,
            "",
            "192.168.1.10",
        ),
        ([NodeAddress("tailscale0", "100.64.0.7"), ETH], ANY, "", "192.168.1.10"),
        ([DOCKER, NodeAddress("wg0", "10.8.0.2")], ANY, "", "10.8.0.2"),
        ([LOCAL, WLAN], ANY, "", "192.168.1.20"),
        ([LOCAL], ANY, "", "169.254.7.7"),
        # The current address is kept when no other address is better.
        ([ETH, WLAN], ANY, "192.168.1.20", "192.168.1.20"),
        # The default route has moved to another interface.
        ([ETH._replace(default=True), WLAN], ANY, "192.168.1.20", "192.168.1.10"),
        ([ETH, WLAN], ANY, "192.168.1.30", "192.168.1.10"),
        ([ETH._replace(default=True), WLAN], AddressPreference(interface="wlan0"), "", "192.168.1.20"),
        ([ETH], AddressPreference(interface="wlan0"), "192.168.1.20", "192.168.1.20"),
        ([ETH, WLAN], AddressPreference(address="10.0.0.1"), "192.168.1.20", "10.0.0.1"),
        # The lease is lost while the router restarts.
        ([DOCKER, NodeAddress("tailscale0", "100.64.0.7")], ANY, "192.168.1.10", "192.168.1.10"),
        ([DOCKER], ANY, "192.168.1.10", "192.168.1.10"),
        ([NodeAddress("wg0", "10.8.0.3")], AddressPreference(interface="wg0"), "10.8.0.2", "10.8.0.3"),
        ([DOCKER], ANY, "", "172.17.0.1"),
        ([DOCKER, ETH6], ANY, "", "172.17.0.1"),
    ],
)
def test_node_address_is_chosen_by_preference_default_route_and_current_address(
    addresses, preference, before, chosen
):
    assert choose_address(addresses, preference, current=before) == chosen


def test_node_address_is_ipv6_when_ipv6_is_primary_family():
    local = NodeAddress("eth0", "fe80::7", default=True)
    assert choose_address([ETH, local, ETH6], ANY, ipv6=True) == ETH6.address
    assert choose_address([ETH], ANY, ipv6=True) == FALLBACK_IPV6
    assert choose_secondary_address([WLAN, ETH, ETH6], ETH6.address) == ETH.address


@pytest.mark.looptime
async def test_node_ip_address_monitor_reports_only_actual_changes():
    host_addresses = MemoryHostAddresses()
    reported: list[str] = []
    loop = NodeAddressLoop(
        host_addresses, ANY, lambda address, _ipv6: reported.append(address), initial=(FALLBACK_IPV4, "")
    )
    task = asyncio.create_task(loop.run())
    await asyncio.sleep(1)
    assert reported == []
    for addresses in ([ETH], [], [ETH], [WLAN], [WLAN, DOCKER]):
        host_addresses.set(addresses)
        await asyncio.sleep(2)
    assert reported == [ETH.address, WLAN.address]
    # An address that disappears and returns right away is not reported.
    host_addresses.set([])
    await asyncio.sleep(0.1)
    host_addresses.set([WLAN])
    await asyncio.sleep(200)
    assert reported == [ETH.address, WLAN.address]
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_explicitly_configured_node_address_never_changes():
    await NodeAddressLoop(
        MemoryHostAddresses([ETH]), AddressPreference("10.0.0.1"), pytest.fail, initial=("10.0.0.1", "")
    ).run()


@pytest.mark.looptime
async def test_node_ipv6_address_comes_from_same_interface_as_ipv4():
    host_addresses = MemoryHostAddresses(
        [ETH, WLAN, NodeAddress("wlan0", "fd00::2"), NodeAddress("eth0", "fd00::1")]
    )
    reported: list[tuple[str, str]] = []
    fixed = AddressPreference(address=ETH.address)
    loop = NodeAddressLoop(
        host_addresses,
        fixed,
        lambda *addresses: reported.append(addresses),
        initial=(ETH.address, ""),
        dual=True,
    )
    task = asyncio.create_task(loop.run())
    await asyncio.sleep(1)
    assert reported == [(ETH.address, "fd00::1")]
    host_addresses.set([ETH, NodeAddress("eth0", "fd00::9"), NodeAddress("eth0", "fd00::1")])
    await asyncio.sleep(1)
    host_addresses.set([ETH])
    await asyncio.sleep(1)
    assert reported[1:] == [(ETH.address, "")]
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def internal_ips(harness):
    return [item.address for item in harness.reporter.nodes[-1].status.addresses if item.type == "InternalIP"]


@pytest.mark.looptime
async def test_node_ip_change_updates_node_and_pod_statuses(harness, pod_factory):
    harness.start()
    pod = pod_factory(annotations={"kubernetes.io/egress-bandwidth": "1M"})
    harness.put(pod)
    await harness.until(
        lambda: "uid-web" in harness.reporter.statuses and harness.reporter.last().phase == "Running"
    )
    assert harness.reporter.last().host_ip == "127.0.0.1"
    assert harness.network.bandwidths["uid-web"] == Bandwidth(egress=1_000_000)
    harness.kubelet.set_node_ip("10.9.9.9", "fd00::9")
    await harness.until(lambda: internal_ips(harness) == ["10.9.9.9", "fd00::9"], seconds=5)
    await harness.until(lambda: harness.reporter.last().host_ip == "10.9.9.9", seconds=5)
    assert [item.ip for item in harness.reporter.last().host_ips] == ["10.9.9.9", "fd00::9"]
    assert harness.reporter.last().phase == "Running"


@pytest.mark.looptime
async def test_pod_cidr_conflict_sets_network_unavailable_condition(harness):
    harness.start()

    def unavailable():
        conditions = harness.reporter.nodes[-1].status.conditions if harness.reporter.nodes else ()
        return next((c.status for c in conditions if c.type == "NetworkUnavailable"), "")

    await harness.until(lambda: unavailable() == "False")
    harness.kubelet.set_network_problem("another has it")
    await harness.until(lambda: unavailable() == "True", seconds=5)
    harness.kubelet.set_network_problem("")
    await harness.until(lambda: unavailable() == "False", seconds=5)


@pytest.mark.looptime
async def test_invalid_bandwidth_annotation_fails_pod_sandbox_creation(harness, pod_factory):
    harness.start()
    harness.put(pod_factory(annotations={"kubernetes.io/egress-bandwidth": "fast"}))
    await harness.until(lambda: "FailedCreatePodSandBox" in harness.reporter.reasons())
    message = next(e.message for e in harness.reporter.events if e.reason == "FailedCreatePodSandBox")
    assert "'fast' is not a valid quantity" in message


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("port", "opened"),
    [
        ({}, False),
        ({"hostPort": 80}, True),
        ({"hostPort": 80, "hostIP": "127.0.0.1"}, True),
        ({"hostPort": 80, "hostIP": "10.50.0.1"}, False),
    ],
)
async def test_loopback_forwarding_is_enabled_only_for_host_ports_on_loopback(
    harness, pod_factory, port, opened
):
    harness.start()
    harness.put(pod_factory({"containers": [{"name": "main", "ports": [{"containerPort": 80, **port}]}]}))
    await harness.until(lambda: "uid-web" in harness.network.loopbacks)
    assert harness.network.loopbacks["uid-web"] is opened


@pytest.mark.looptime
async def test_dual_stack_pod_has_both_ips_in_status_env_and_hosts_file(harness, pod_factory):
    class Dual(MemoryPodNetwork):
        async def reserve(self, uid):
            return replace(await super().reserve(uid), secondary_address="fd00::5")

        async def attach(self, uid, hostname, **kwargs):
            return replace(await super().attach(uid, hostname, **kwargs), secondary_address="fd00::5")

    harness.network = Dual("127.8.0.0/24")
    harness.start()
    env = [{"name": "IPS", "valueFrom": {"fieldRef": {"fieldPath": "status.podIPs"}}}]
    harness.put(pod_factory({"containers": [{"name": "main", "env": env}]}))
    await harness.until(
        lambda: "uid-web" in harness.reporter.statuses and harness.reporter.last().phase == "Running"
    )
    addresses = [item.ip for item in harness.reporter.last().pod_ips]
    assert addresses == [harness.reporter.last().pod_ip, "fd00::5"]
    (container,) = harness.machine.containers.values()
    assert container.spec.env["IPS"] == ",".join(addresses)
    (hosts,) = harness.folder.rglob("hosts")
    assert {line.split("\t")[0] for line in hosts.read_text().splitlines() if line.endswith("\tweb")} == {
        *addresses
    }


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("field", "spec", "restarts"),
    [
        ("status.hostIP", {}, True),
        ("status.podIP", {"hostNetwork": True}, True),
        ("status.podIP", {}, False),
        ("status.hostIP", {"restartPolicy": "Never"}, False),
    ],
)
async def test_container_restarts_if_its_environment_has_the_previous_node_ip(
    harness, pod_factory, field, spec, restarts
):
    def running():
        containers = harness.machine.containers.values()
        return {
            each.info.id: each.spec.env for each in containers if each.info.phase is ContainerPhase.RUNNING
        }

    harness.start()
    harness.kubelet.set_node_ip("192.168.1.10", "")
    env = [{"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": field}}}]
    harness.put(pod_factory({"containers": [{"name": "main", "env": env}, {"name": "other"}], **spec}))
    await harness.until(lambda: len(running()) == 2)
    before = running()
    harness.kubelet.set_node_ip(FALLBACK_IPV4, "")
    await asyncio.sleep(20)
    assert running() == before
    harness.kubelet.set_node_ip("10.0.0.7", "")
    await asyncio.sleep(60)
    assert len(running()) == 2
    assert [running()[each]["IP"] for each in running().keys() - before] == ["10.0.0.7"] * restarts
    assert len(harness.containers()) == 2 + restarts


@pytest.mark.looptime
async def test_subnets_are_reported_only_once_they_are_known(harness):
    """Otherwise, each restart of the agent would move the load balancer addresses to other nodes."""

    def reported():
        return harness.reporter.nodes[-1].metadata.annotations.get("edgekube.io/subnets")

    harness.start()
    await harness.until(lambda: harness.reporter.nodes)
    assert reported() is None
    harness.kubelet.set_subnets(["192.0.2.0/24", "198.51.100.0/24"], ["192.0.2.1"])
    await harness.until(lambda: reported() == "192.0.2.0/24,198.51.100.0/24", seconds=1)
    assert harness.reporter.nodes[-1].metadata.annotations["edgekube.io/routers"] == "192.0.2.1"
    harness.kubelet.set_subnets([], [])
    await harness.until(lambda: reported() == "", seconds=1)
