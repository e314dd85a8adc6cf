"""Enforce NetworkPolicies on the node by keeping packet filter rules in sync with the cluster cache.

A pod never starts without its policies. The enforcer programs them after the network assigns the pod's
address and before it returns to the kubelet. If they cannot be programmed, attaching the pod fails.
"""

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import replace

from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.client.control.reconcile import Controller
from edgekube.host.network.base import (
    Attachment,
    NetworkError,
    NotifyingPodNetwork,
    OpenNetwork,
    PodNetwork,
)
from edgekube.host.network.policy import DesiredPolicies, Direction, IsolatedPod, PolicyRules

log = logging.getLogger(__name__)


_SETTLE_SECONDS = 2.0
"""The delay between an nftables change notification and the check. This process's own changes also notify."""
_KEY = "policies"
_RETRY_SECONDS = 5.0
"""The delay before another attempt to write the rules after a failure."""


class NetworkPolicyEnforcer:
    """The controller that programs the NetworkPolicy rules of one node."""

    def __init__(
        self,
        cache: ClusterCache,
        rules: PolicyRules,
        network: OpenNetwork,
        *,
        node_name: str,
        cluster_cidrs: tuple[str, ...],
        dns_address: str = "",
        batch_seconds: float = 0.1,
        check_seconds: float = 30.0,
    ) -> None:
        """Create the NetworkPolicy enforcer.

        Args:
            cache: The node's copy of the cluster state.
            rules: The backend that programs the packet filter rules into the kernel.
            network: A function that waits until the pod network is ready and returns it.
            node_name: The name of this node.
            cluster_cidrs: The pod CIDRs of the whole cluster.
            dns_address: The IP address of cluster DNS.
            batch_seconds: The minimum time between two updates of the rules.
            check_seconds: The time between checks that the rules are intact.
        """
        self._cache = cache
        self._rules = rules
        self._network = network
        self._node_name = node_name
        self._cluster_cidrs = cluster_cidrs
        self._dns_address = dns_address
        self._batch_seconds = batch_seconds
        """The minimum time between two updates of the rules."""
        self._check_seconds = check_seconds
        """The time between checks that the rules are intact."""
        self._writing = asyncio.Lock()
        self._programmed: DesiredPolicies | None = None
        """The programmed policies. None means that they are unknown, so all rules must be rewritten."""
        self._stale = True
        """Whether the inputs may have changed since the desired policies were last computed."""
        self._last_sync_at = self._last_check_at = float("-inf")
        self._isolated: set[tuple[str, IsolatedPod]] = set()
        """The attached pods that a policy has isolated at any time, with their UIDs."""
        self._controller = Controller("policies", self)
        self._is_subscribed = False

    async def run(self) -> None:
        """Program the packet filter rules of all NetworkPolicies, then apply changes until canceled.

        This first waits until the node's copy of the cluster state is synced.
        """
        cache = self._cache
        if not self._is_subscribed:
            self._is_subscribed = True
            for source in (cache.policies, cache.pods, cache.namespaces, cache.peer_slices):
                source.subscribe(lambda _old, _new: self.schedule_sync())
                self._controller.wait_for(source)
        self._controller.queue.add(_KEY)
        await self._controller.run()

    def schedule_sync(self) -> None:
        """Schedule a comparison of the desired NetworkPolicy rules with those in the kernel."""
        self._stale = True
        wait = self._last_sync_at + self._batch_seconds - asyncio.get_running_loop().time()
        if wait > 0:
            self._controller.queue.add_after(_KEY, wait)
        else:
            self._controller.queue.add(_KEY)

    def rules_changed(self) -> None:
        """Schedule a check that the NetworkPolicy rules are intact, after nftables has changed."""
        self._last_check_at = float("-inf")
        self._controller.queue.add_after(_KEY, _SETTLE_SECONDS)

    async def open_network(self) -> PodNetwork:
        """Return a pod network whose `attach` method enforces NetworkPolicies before it returns.

        This waits until the policies are synced. Otherwise, a pod could start without its policies, and the
        rules of the running pods would be removed.
        """
        await self._cache.policies.synced.wait()
        return NotifyingPodNetwork(
            await self._network(), on_attached=self.admit, on_detached=self.schedule_sync
        )

    async def enforce(self) -> None:
        """Update the kernel's packet filter rules to match the desired NetworkPolicies.

        Raises:
            NetworkError: The rules cannot be written.
        """
        async with self._writing:
            self._stale = False
            try:
                desired = await self._desired_policies()
                # The programmed state is unknown until the write has succeeded.
                programmed = self._programmed
                self._programmed = None
                if programmed is None:
                    await self._rules.replace(desired)
                elif programmed != desired:
                    await self._change(desired)
                self._programmed = desired
            except BaseException:
                self._stale = True
                raise

    async def reconcile(self, key: str) -> float:
        """Apply pending NetworkPolicy changes to the packet filter rules in the kernel.

        All rules are rewritten if another program has changed them or if their state is unknown.

        Returns:
            The number of seconds until the next call.
        """
        del key
        now = self._last_sync_at = asyncio.get_running_loop().time()
        try:
            if self._programmed and now >= self._last_check_at + self._check_seconds:
                self._last_check_at = now
                if not await self._rules.intact():
                    log.warning(
                        "nftables rules of network policies were changed by another program: restoring them"
                    )
                    self._programmed = None
            if self._stale or self._programmed is None:
                await self.enforce()
        except NetworkError as error:
            log.warning("network policies cannot be enforced, retrying: %s", error)
            return _RETRY_SECONDS
        return self._check_seconds

    async def _change(self, desired: DesiredPolicies) -> None:
        try:
            await self._rules.change(desired)
        except NetworkError as error:
            log.warning("updating network policy rules failed, rebuilding them: %s", error)
            await self._rules.replace(desired)

    async def _desired_policies(self) -> DesiredPolicies:
        cache = self._cache
        if not len(cache.policies) and not self._isolated:
            return DesiredPolicies()
        from edgekube.agent.network.policies.plan import PolicyInputs, plan_policies  # noqa: PLC0415 - few nodes need it

        attached = await (await self._network()).list()
        desired = plan_policies(
            PolicyInputs(
                node_name=self._node_name,
                cluster_cidrs=self._cluster_cidrs,
                dns_address=self._dns_address,
                policies=tuple(cache.policies),
                pods=tuple(cache.pods),
                addresses={item.uid: item.addresses for item in attached if item.address},
                namespaces={
                    namespace.metadata.name: namespace.metadata.labels for namespace in cache.namespaces
                },
                slices=tuple(cache.peer_slices),
            ),
            cache.errors,
        )
        return self._block_deleted_pods(desired, attached)

    def _block_deleted_pods(
        self, desired: DesiredPolicies, attached: Sequence[Attachment]
    ) -> DesiredPolicies:
        """Block new connections for force-deleted pods that a NetworkPolicy had isolated.

        Such pods still run, but no policy selects them anymore, so they would otherwise lose their isolation.
        """
        local_pods = (
            (item.uid, IsolatedPod(direction, address))
            for item in attached
            for address in item.addresses
            for direction in Direction
        )
        self._isolated = {
            (uid, pod) for uid, pod in local_pods if pod in desired.isolated or (uid, pod) in self._isolated
        }
        known = {pod.metadata.uid for pod in self._cache.pods}
        closed = {pod: () for uid, pod in self._isolated if uid not in known}
        return replace(desired, isolated={**desired.isolated, **closed})

    async def admit(self) -> None:
        """Enforce the NetworkPolicies for a pod that was just attached to the pod network.

        Raises:
            NetworkError: Policies exist and their packet filter rules cannot be written.
        """
        try:
            await self.enforce()
        except NetworkError:
            if len(self._cache.policies):
                raise
            # A node without policies can run on a kernel without nftables. `reconcile` logs the error.
            self.schedule_sync()
