"""Tests a node behind real iptables and ufw, with both backends of iptables and both IP families.

Each test has its own network namespace, and ufw gets a private copy of its configuration.
"""

import shlex
import shutil
from dataclasses import replace

import pytest

from edgekube.host.network.base import ForwardingRule, Frontend
from edgekube.host.network.firewall.linux import LinuxFirewall
from tests.support.network.firewall import FirewallUnderTest, paste
from tests.support.network.node_namespace import IPV4, IPV6, TCP, UDP, node_in

pytestmark = pytest.mark.root

WEB = Frontend("10.96.7.1", TCP, 80)
NODE_PORT = Frontend("0.0.0.0", TCP, 30080)
NODE = "10.50.0.1"
OUTSIDER = "10.50.0.2"


@pytest.fixture(params=[IPV4, IPV6], ids=["ip", "ip6"])
async def node(request, namespace, tmp_path):
    async with node_in(namespace, tmp_path, request.param) as instance:
        web = ForwardingRule("a/web", instance.backends(1))
        await instance.rules.replace({WEB: web, NODE_PORT: replace(web, masquerade=True)})
        yield instance


@pytest.fixture(params=["nft", "legacy"])
def backend(request):
    return request.param


@pytest.fixture
def ufw(backend, tmp_path):
    """Return a function that runs ufw with private settings and the chosen backend of iptables."""
    shutil.copytree("/etc/ufw", tmp_path / "ufw")
    shutil.copy("/etc/default/ufw", tmp_path / "defaults")
    script = f"mount --bind {tmp_path}/ufw /etc/ufw && mount --bind {tmp_path}/defaults /etc/default/ufw"
    script += f" && mount --bind /usr/sbin/xtables-{backend}-multi /usr/sbin/iptables"
    return lambda arguments: paste(f"unshare --mount sh -c {shlex.quote(f'{script} && ufw {arguments}')}")


def reaches(node, frontend, *, expected=True, **source) -> bool:
    try:
        return bool(node.ask(frontend, timeout=10 if expected else 0.5, **source))
    except OSError:
        return False


async def test_cluster_traffic_passes_a_drop_policy_like_dockers(node, backend):
    iptables = f"{node.dialect.name}tables-{backend}"
    paste(f"{iptables} -N DOCKER-USER && {iptables} -A FORWARD -j DOCKER-USER && {iptables} -P FORWARD DROP")
    before = paste(f"{iptables} -S")
    firewall = FirewallUnderTest(node.dialect)
    with node.outsider() as outside:
        node.servers.start(outside, "outside")
        assert not reaches(node, WEB, pod=0, expected=False)
        assert await firewall.check() == ()
        assert reaches(node, WEB, pod=0)
        assert reaches(node, Frontend(OUTSIDER, UDP, 8080), pod=0)
        assert reaches(node, NODE_PORT, address=NODE, where=outside)
    # iptables must still understand its table, and a restored copy of the rule must be recognized.
    paste(f"{iptables}-save > /dev/null && {iptables}-save -t filter | {iptables}-restore")
    assert await firewall.check() == ()
    assert [line for line in paste(f"{iptables} -S").splitlines() if line not in before] == [
        "-A FORWARD -m mark --mark 0x1000/0x1000 -m comment --comment edgekube -j ACCEPT"
    ]
    await LinuxFirewall().clear()
    assert paste(f"{iptables} -S") == before


async def test_explicit_denial_stays_in_force_and_is_reported_with_a_command_that_works(node, backend):
    iptables = f"{node.dialect.name}tables-{backend}"
    firewall = FirewallUnderTest(node.dialect)
    paste(f"{iptables} -A FORWARD -j REJECT")
    assert await firewall.check() == ()
    assert reaches(node, WEB, pod=0)
    paste(f"{iptables} -I FORWARD 2 -s {firewall.traffic.cluster_cidrs[0]} -j DROP")
    (problem,) = await firewall.check()
    assert "drops traffic from pods" in problem.message
    assert not reaches(node, WEB, pod=0, expected=False)
    paste(problem.command)
    assert await firewall.check() == ()
    assert reaches(node, WEB, pod=0)
    assert "--mark 0x1000/0x1000 -j ACCEPT" in paste(f"{iptables} -S FORWARD")


async def test_ufw_passes_cluster_traffic_and_still_protects_the_machines_other_ports(node, ufw):
    firewall = FirewallUnderTest(node.dialect)
    for port in (8473, 80, 22):
        node.servers.start(node.namespace, "node", port=port)
    neighbors = Frontend(NODE, UDP, 8473)
    ingress = Frontend(NODE, TCP, 80)
    ssh = Frontend(NODE, TCP, 22)
    pod = Frontend("10.244.1.2", TCP, 8080)
    with node.outsider() as outside:
        node.servers.start(outside, "outside")
        assert reaches(node, ssh, where=outside)
        ufw("default deny outgoing")
        ufw("--force enable")
        assert not reaches(node, WEB, pod=0, expected=False)
        for _ in range(2):
            assert await firewall.check() == ()
            assert reaches(node, WEB, pod=0)
            assert reaches(node, Frontend(OUTSIDER, TCP, 8080), pod=0)
            assert reaches(node, ingress, pod=0)
            assert reaches(node, pod)
            assert reaches(node, NODE_PORT, address=NODE, where=outside)
            ufw("reload")
        for frontend in (neighbors, ingress):
            assert not reaches(node, frontend, where=outside, expected=False)
        nodes = frozenset({node.dialect.at(OUTSIDER)})
        firewall.traffic = replace(firewall.traffic, nodes=nodes, ingress_ports=frozenset({80}))
        assert await firewall.check() == ()
        assert reaches(node, neighbors, where=outside)
        assert reaches(node, ingress, where=outside)
        assert not reaches(node, ssh, where=outside, expected=False)
    ufw("disable")
    assert await firewall.check() == ()
    assert not any(chain.own_rules for chain in await LinuxFirewall().chains())
