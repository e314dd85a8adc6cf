"""The cloud provider for a cluster with both cloud instances and Raspberry Pis.

Nodes outside the cloud are handled by `edge`, edgekube's built-in provider.
"""

from collections.abc import Iterable, Mapping, Sequence

from edgekube.server.cloud.base import (
    CloudError,
    CloudNode,
    CloudProvider,
    InstanceMetadata,
    LoadBalancer,
    LoadBalancerStatus,
)
from edgekube.server.cloud.edge import EdgeCloud
from edgekube.server.cloud.libcloud.account import Account
from edgekube.server.cloud.libcloud.ebs import EbsVolumes
from edgekube.server.cloud.libcloud.elb import DesiredElb, Elb, plan
from edgekube.server.cloud.libcloud.instances import Inventory


def open_cloud(url: str) -> CloudProvider:
    """Open the provider for a `libcloud://` URL without contacting the cloud.

    The class `Account` parses the URL.

    Raises:
        BadCloudConfig: The URL or the credentials are invalid.
    """
    return LibcloudProvider(Account(url))


class LibcloudProvider:
    """The `CloudProvider` that is backed by Apache Libcloud."""

    name = "libcloud"

    def __init__(self, account: Account) -> None:
        self._account = account
        self._inventory = Inventory(account)
        self._edge = EdgeCloud()
        self._is_aws = account.driver_name == "ec2"
        self._ensured: dict[str, tuple[DesiredElb, str]] = {}
        """The last applied state and host name of each ELB, by Service UID.

        This cache avoids API calls, because every node change calls `ensure` for all load balancers.
        """
        self.instances = self.load_balancers = self
        self.volumes = EbsVolumes(account) if self._is_aws else None

    def configure(self, data: Mapping[str, str]) -> None:
        """Pass the cloud configuration to the built-in provider for the nodes outside the cloud.

        The configuration defines their load balancer address pools and their zones.
        """
        self._edge.configure(data)

    async def instance(self, node: CloudNode) -> InstanceMetadata | None:
        """Return the metadata of the machine that a node runs on.

        Return None only if the node was an instance of this cloud and that instance no longer exists.
        """
        try:
            found = await self._inventory.find(node)
        except CloudError:
            if self._inventory.was_found(node):
                raise
            found = None
        if found is not None:
            return found.metadata
        return None if self._inventory.was_found(node) else await self._edge.instance(node)

    def adopt(self, known: Iterable[LoadBalancer]) -> None:
        """Restore the state of existing load balancers that run on the cluster's own nodes.

        Load balancers in the cloud need no restoring, because they are looked up by name.
        """
        self._edge.adopt(filter(self._is_on_nodes, known))

    async def ensure(self, balancer: LoadBalancer, nodes: Sequence[CloudNode]) -> LoadBalancerStatus:
        """Create or update a load balancer.

        An AWS Elastic Load Balancer forwards traffic only to nodes that are cloud instances.
        """
        if self._is_on_nodes(balancer):
            return await self._edge.ensure(balancer, nodes)
        uid = balancer.uid
        desired = plan(balancer, [found for node in nodes if (found := await self._inventory.find(node))])
        before, hostname = self._ensured.pop(uid, (None, ""))
        if before != desired:
            hostname = await self._account.call(lambda ec2: Elb(self._account, ec2, uid=uid).ensure(desired))
        self._ensured[uid] = desired, hostname
        return LoadBalancerStatus((), hostname=hostname)

    async def delete(self, uid: str) -> None:
        """Delete a load balancer, whether it is an AWS ELB or runs on the cluster's own nodes."""
        self._ensured.pop(uid, None)
        await self._edge.delete(uid)
        if self._is_aws:
            await self._account.call(lambda ec2: Elb(self._account, ec2, uid=uid).delete())

    def _is_on_nodes(self, balancer: LoadBalancer) -> bool:
        return balancer.provider == self._edge.name or not self._is_aws
