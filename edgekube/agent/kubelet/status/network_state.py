"""Holds the parts of the node's network configuration that change while the kubelet runs."""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence

from edgekube.agent.kubelet.env.downward import PodPlacement
from edgekube.api.types import core_v1
from edgekube.host.network.base import Attachment, NetworkError, OpenNetwork, PodNetwork
from edgekube.host.network.node_address import FALLBACK_IPV4, FALLBACK_IPV6

log = logging.getLogger(__name__)

RETRY_SECONDS = 5.0


def pod_address(pod: core_v1.Pod, attachment: Attachment | None, *, node_ip: str) -> str | None:
    """Return a pod's primary IP address, or None if it is not known.

    After the agent restarts, a running pod has an address before its worker has loaded the `attachment`.
    Only a pod with hostNetwork has the node's address.
    """
    if pod.spec.host_network:
        return node_ip
    return None if attachment is None else attachment.address


class NetworkState:
    """The node's current IP addresses and its pod network.

    Args:
        reported_ips: Returns the addresses that the node last reported to the server, primary first.

    Attributes:
        node_ip: The node's primary address.
        other_ip: The node's address in the other IP family, or "" in a single-stack cluster.
        pod_network: The pod network, or None until the node's pod CIDR is known.
        problem: The reason why other nodes cannot reach this node's pods, or "" if they can.
        subnets: The subnets of the node's LAN interfaces, or None until they have been read.
        routers: The addresses of the default routers in those subnets.
    """

    def __init__(self, node_ip: str, other_ip: str, *, reported_ips: Callable[[], Sequence[str]]) -> None:
        self._reported_ips = reported_ips
        self.node_ip = node_ip
        self.other_ip = other_ip
        self.pod_network: PodNetwork | None = None
        self.problem = ""
        self.subnets: Sequence[str] | None = None
        self.routers: Sequence[str] = ()
        self._is_open = asyncio.Event()

    async def open_pod_network(self, open_network: OpenNetwork) -> None:
        """Set up the pod network, and retry until that succeeds."""
        while self.pod_network is None:
            try:
                self.pod_network = await open_network()
            except NetworkError as error:
                log.warning("cannot set up the pod network, retrying: %s", error)
                await asyncio.sleep(RETRY_SECONDS)
        self._is_open.set()

    def set_addresses(self, node_ip: str, other_ip: str) -> None:
        """Record that the node's addresses have changed."""
        self.node_ip = node_ip
        self.other_ip = other_ip

    def set_problem(self, problem: str) -> None:
        """Record why other nodes cannot reach this node's pods. An empty string clears the problem."""
        self.problem = problem

    async def find_attachment(self, uid: str) -> Attachment | None:
        """Wait until the pod network is set up, and return a pod's attachment, or None if it has none."""
        await self._is_open.wait()
        assert self.pod_network is not None
        return next((each for each in await self.pod_network.list() if each.uid == uid), None)

    def placement(
        self, pod: core_v1.Pod, attachment: Attachment | None, *, allocatable: Mapping[str, str]
    ) -> PodPlacement:
        """Return the values of the downward API that are not in the pod's own object.

        After a boot, pods can start before DHCP has assigned the node's address. They then get the address
        that the node last reported, because a container would keep the loopback address in its environment.

        Args:
            pod: The pod.
            attachment: The pod's network attachment. Only a pod with hostNetwork may have none.
            allocatable: The node's allocatable resources, as quantities.
        """
        node_ips: Sequence[str] = (self.node_ip, self.other_ip) if self.other_ip else (self.node_ip,)
        if self.node_ip in {FALLBACK_IPV4, FALLBACK_IPV6}:
            node_ips = self._reported_ips() or node_ips
        address = pod_address(pod, attachment, node_ip=node_ips[0])
        assert address is not None, "a pod is attached before its volumes and containers are created"
        pod_ips = ",".join(attachment.addresses) if attachment is not None else address
        return PodPlacement(address, node_ips[0], allocatable, pod_ips=pod_ips, node_ips=",".join(node_ips))
