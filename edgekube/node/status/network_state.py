"""Holds the parts of the node's network configuration that change while the kubelet runs."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping

from edgekube.network.base import Attachment, NetworkError, PodNetwork
from edgekube.node.env.downward import PodPlacement

log = logging.getLogger(__name__)

OpenNetwork = Callable[[], Awaitable[PodNetwork]]
"""A function that waits for the node's pod CIDR and returns the pod network, or raises NetworkError."""
RETRY_SECONDS = 5.0


class NetworkState:
    """The node's current IP addresses and its pod network.

    Attributes:
        node_ip: The node's primary address.
        other_ip: The node's address in the other IP family, or "" in a single-stack cluster.
        pod_network: The pod network, or None until the node's pod CIDR is known.
        problem: The reason why other nodes cannot reach this node's pods, or "" if they can.
    """

    def __init__(self, node_ip: str, other_ip: str) -> None:
        self.node_ip = node_ip
        self.other_ip = other_ip
        self.pod_network: PodNetwork | None = None
        self.problem = ""

    async def open_pod_network(self, open_network: OpenNetwork) -> None:
        """Set up the pod network, and retry until that succeeds."""
        while self.pod_network is None:
            try:
                self.pod_network = await open_network()
            except NetworkError as error:
                log.warning("cannot set up the pod network, retrying: %s", error)
                await asyncio.sleep(RETRY_SECONDS)

    def set_addresses(self, node_ip: str, other_ip: str) -> None:
        """Record that the node's addresses have changed."""
        self.node_ip = node_ip
        self.other_ip = other_ip

    def set_problem(self, problem: str) -> None:
        """Record why other nodes cannot reach this node's pods. An empty string clears the problem."""
        self.problem = problem

    def pod_address(self, attachment: Attachment | None) -> str:
        """Return a pod's primary IP address.

        A pod that is not attached to the pod network has the node's address.
        """
        return self.node_ip if attachment is None else attachment.address

    def placement(
        self, address: str, attachment: Attachment | None, *, allocatable: Mapping[str, str]
    ) -> PodPlacement:
        """Return the values of the downward API that are not in the pod's own object.

        Args:
            address: The pod's primary address.
            attachment: The pod's network attachment, which has its addresses in all IP families.
            allocatable: The node's allocatable resources, as quantities.
        """
        pod_ips = ",".join(attachment.addresses) if attachment is not None else ""
        node_ips = ",".join(filter(None, (self.node_ip, self.other_ip)))
        return PodPlacement(address, self.node_ip, allocatable, pod_ips=pod_ips or address, node_ips=node_ips)
