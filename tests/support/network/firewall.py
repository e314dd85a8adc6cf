"""Runs the agent's firewall check in the test's network namespace."""

import subprocess

from edgekube.agent.network.routing.blocking_chains import sample_packets
from edgekube.agent.network.routing.firewall import FirewallKeeper
from edgekube.host.network.base import Transport
from edgekube.host.network.firewall.linux import LinuxFirewall
from edgekube.host.network.foreign_rules import ClusterTraffic
from edgekube.lib.problems import Problem, Problems
from tests.support.network.node_namespace import IPV4, IpFamily


class FirewallUnderTest:
    """The agent's firewall check for the node of `node_in`. Tests may replace `traffic`."""

    def __init__(self, dialect: IpFamily = IPV4) -> None:
        self.traffic = ClusterTraffic(
            cluster_cidrs=("fd00:10:244::/48" if dialect.six else "10.244.0.0/16",),
            cluster_ports=frozenset({(Transport.UDP, 8473)}),
        )

        async def traffic():
            return self.traffic

        async def packets(_traffic):
            return sample_packets(dialect.at("10.244.1.2"), dialect.at("10.96.0.10"))

        self._problems = Problems()
        self._keeper = FirewallKeeper(
            LinuxFirewall(), self._problems, traffic=traffic, sample_packets=packets
        )

    async def check(self) -> tuple[Problem, ...]:
        """Run the check once, and return the current problems."""
        await self._keeper.check_once()
        return self._problems.current


def paste(command: str) -> str:
    """Run a command in a shell, as a user would, and return its output. Tests already run as root."""
    script = f'sudo() {{ "$@"; }}; {command}'
    return subprocess.run(
        ["sh", "-c", script], check=True, stdout=subprocess.PIPE, text=True, timeout=60
    ).stdout
