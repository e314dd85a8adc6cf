"""The provider of a cluster with machines in a cloud and boards elsewhere: for those it is the `edge` provider."""

from collections.abc import Iterable, Mapping, Sequence

from edgekube.cloud.base import (
    CloudError,
    CloudNode,
    CloudProvider,
    InstanceMetadata,
    LoadBalancer,
    LoadBalancerStatus,
)
from edgekube.cloud.edge import EdgeCloud
from edgekube.cloud.libcloud.account import Account
from edgekube.cloud.libcloud.ebs import EbsVolumes
from edgekube.cloud.libcloud.elb import DesiredElb, Elb, plan
from edgekube.cloud.libcloud.instances import Inventory


def open_cloud(url: str) -> CloudProvider:
    """Open `libcloud://DRIVER?…` (see Account) without a call to the cloud; raises BadCloudConfig."""
    return LibcloudProvider(Account(url))


class LibcloudProvider:
    """A CloudProvider."""

    name = "libcloud"

    def __init__(self, account: Account) -> None:
        self._account = account
        self._inventory = Inventory(account)
        self._edge = EdgeCloud()
        self._is_aws = account.driver_name == "ec2"
        self._ensured: dict[str, tuple[DesiredElb, str]] = {}
        """By uid, with the host name: every change of any node asks for all load balancers again."""
        self.instances = self.load_balancers = self
        self.volumes = EbsVolumes(account) if self._is_aws else None

    def configure(self, data: Mapping[str, str]) -> None:
        """Take the boards' pools and zones."""
        self._edge.configure(data)

    async def instance(self, node: CloudNode) -> InstanceMetadata | None:
        """Return a node's machine; None only for one that was found in this cloud before."""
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
        """Restore the boards' addresses; the cloud's load balancers are found by their names."""
        self._edge.adopt(filter(self._is_on_nodes, known))

    async def ensure(self, balancer: LoadBalancer, nodes: Sequence[CloudNode]) -> LoadBalancerStatus:
        """Create or update a load balancer to those of the nodes that are in the cloud."""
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
        """Delete a load balancer of either kind."""
        self._ensured.pop(uid, None)
        await self._edge.delete(uid)
        if self._is_aws:
            await self._account.call(lambda ec2: Elb(self._account, ec2, uid=uid).delete())

    def _is_on_nodes(self, balancer: LoadBalancer) -> bool:
        return balancer.provider == self._edge.name or not self._is_aws
