"""Tests the problems that the firewall check reports. The contract tests use real rules."""

import asyncio

import pytest

from edgekube.agent.network.routing.blocking_chains import sample_packets
from edgekube.agent.network.routing.firewall import FirewallKeeper, plan_problem
from edgekube.host.network.base import NetworkError, Transport
from edgekube.host.network.foreign_rules import Chain, ClusterTraffic, Hook
from edgekube.lib.problems import Problems
from tests.support.served_api import tasks_of

TRAFFIC = ClusterTraffic(
    cluster_cidrs=("10.244.0.0/16",),
    cluster_ports=frozenset({(Transport.UDP, 8473)}),
    ingress_ports=frozenset({80}),
)


class OpenFirewall:
    """A firewall without rules, which cannot be read while `error` is set."""

    error = ""

    async def chains(self):
        if self.error:
            raise NetworkError(self.error)
        return []

    async def mark(self, _traffic):
        pass


@pytest.mark.looptime
async def test_firewall_that_stays_unreadable_is_reported_until_it_can_be_read():
    firewall = OpenFirewall()
    problems = Problems()
    async with tasks_of(FirewallKeeper(firewall, problems, traffic=None, sample_packets=None).run()):
        for firewall.error in ("the lock is busy", "", "the lock is busy", "", "iptables-legacy failed"):
            await asyncio.sleep(30)
            assert problems.current == ()
        await asyncio.sleep(30)
        (problem,) = problems.current
        assert (problem.reason, problem.variant) == ("FirewallMayBlockPods", "Error")
        assert problem.message.endswith("iptables-legacy failed")
        firewall.error = ""
        await asyncio.sleep(15)
        assert problems.current == ()


def test_remedy_for_firewalld_allows_the_traffic_from_and_to_pods_and_the_ports():
    chain = Chain(family="inet", table="firewalld", name="filter_FORWARD", hook=Hook.FORWARD, drops=True)
    problem = plan_problem([chain], sample_packets("10.244.1.2", ""), traffic=TRAFFIC)
    assert problem.command.replace("sudo firewall-cmd --permanent ", "").split(" && ") == [
        "--new-policy=edgekube; --zone=trusted --add-source=10.244.0.0/16",
        "--add-port=8473/udp --add-port=80/tcp",
        "--policy=edgekube --set-target=ACCEPT",
        "--policy=edgekube --add-ingress-zone=ANY",
        "--policy=edgekube --add-egress-zone=trusted",
        "sudo firewall-cmd --reload",
    ]
