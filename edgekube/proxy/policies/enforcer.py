"""
Enforces NetworkPolicies on the node: keeps packet rules in line with the cluster cache.

No pod starts without its policies: `PolicyEnforcingPodNetwork` programs them between assigning the pod's
address and returning it to the kubelet, and fails if it cannot.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace

from edgekube.control.reconcile import Controller
from edgekube.network.base import UNLIMITED, Attachment, Bandwidth, NetworkError, PodNetwork, TrafficCounters
from edgekube.network.policy import DesiredPolicies, Direction, IsolatedPod, PolicyRules
from edgekube.node_state.cluster_cache import ClusterCache
from edgekube.proxy.policies.plan import PolicyInputs, plan_policies

log = logging.getLogger(__name__)

OpenNetwork = Callable[[], Awaitable[PodNetwork]]
_SETTLE_SECONDS = 2.0
"""Between a change of nftables and a check: our own changes are heard of, too."""
_KEY = "policies"
_RETRY = 5.0
"""Seconds until rules that could not be written are tried again."""


class NetworkPolicyEnforcer:
    """Programs `rules` for the node; `network` waits for the pod network and returns it."""

    def __init__(
        self,
        cache: ClusterCache,
        rules: PolicyRules,
        network: OpenNetwork,
        *,
        node_name: str,
        cluster_cidrs: tuple[str, ...],
        gather: float = 0.1,
        check: float = 30.0,
    ) -> None:
        self._cache = cache
        self._rules = rules
        self._network = network
        self._node_name = node_name
        self._cluster_cidrs = cluster_cidrs
        self._gather = gather
        """Seconds at least between two batches."""
        self._check = check
        """Seconds between looks whether the rules are still there."""
        self._writing = asyncio.Lock()
        self._programmed: DesiredPolicies | None = None
        """None: unknown, so everything must be written."""
        self._stale = True
        """Whether something may have changed since it was last resolved."""
        self._last = self._looked = float("-inf")
        self._isolated: set[tuple[str, IsolatedPod]] = set()
        """With their uids: attached pods that policies have ever been about."""
        self._controller = Controller("policies", self)

    async def run(self) -> None:
        """Program everything once the cache is complete, then follow changes until cancelled."""
        cache = self._cache
        for copy in (cache.policies, cache.pods, cache.namespaces, cache.peer_slices):
            copy.subscribe(lambda _old, _new: self.look())
            await copy.synced.wait()
        self._controller.queue.add(_KEY)
        await self._controller.run()

    def look(self) -> None:
        """Schedule a comparison of desired and programmed policies."""
        self._stale = True
        wait = self._last + self._gather - asyncio.get_running_loop().time()
        if wait > 0:
            self._controller.queue.add_after(_KEY, wait)
        else:
            self._controller.queue.add(_KEY)

    def rules_changed(self) -> None:
        """Check soon whether our rules are still there: some program changed nftables."""
        self._looked = float("-inf")
        self._controller.queue.add_after(_KEY, _SETTLE_SECONDS)

    async def open_network(self) -> PodNetwork:
        """Return a pod network that enforces policies before it returns from `attach`."""
        return PolicyEnforcingPodNetwork(await self._network(), self)

    async def enforce(self) -> None:
        """Program what changed; raises NetworkError."""
        async with self._writing:
            self._stale = False
            try:
                desired = await self._desired_policies()
                # Until this has ended well, nobody knows what is programmed.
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
        """Program what changed since the last time, or everything if it is not known what is programmed."""
        del key
        now = self._last = asyncio.get_running_loop().time()
        try:
            if self._programmed and now >= self._looked + self._check:
                self._looked = now
                if not await self._rules.intact():
                    log.warning(
                        "nftables rules of network policies were changed by another program: restoring them"
                    )
                    self._programmed = None
            if self._stale or self._programmed is None:
                await self.enforce()
        except NetworkError as error:
            log.warning("network policies cannot be enforced, retrying: %s", error)
            return _RETRY
        return self._check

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
        attached = await (await self._network()).list()
        desired = plan_policies(
            PolicyInputs(
                node_name=self._node_name,
                cluster_cidrs=self._cluster_cidrs,
                policies=tuple(cache.policies),
                pods=tuple(cache.pods),
                addresses={item.uid: item.addresses for item in attached if item.address},
                namespaces={space.metadata.name: space.metadata.labels for space in cache.namespaces},
                slices=tuple(cache.peer_slices),
            )
        )
        return self._close_deleted(desired, attached)

    def _close_deleted(self, desired: DesiredPolicies, attached: Sequence[Attachment]) -> DesiredPolicies:
        """Let nothing new through for isolated pods that were deleted by force: they still run, and no policy selects them."""
        here = (
            (item.uid, IsolatedPod(way, address))
            for item in attached
            for address in item.addresses
            for way in Direction
        )
        self._isolated = {
            (uid, pod) for uid, pod in here if pod in desired.isolated or (uid, pod) in self._isolated
        }
        known = {pod.metadata.uid for pod in self._cache.pods}
        closed = {pod: () for uid, pod in self._isolated if uid not in known}
        return replace(desired, isolated={**desired.isolated, **closed})

    async def admit(self) -> None:
        """Enforce policies for a newly attached pod; raises NetworkError if there are any and that fails."""
        try:
            await self.enforce()
        except NetworkError:
            if len(self._cache.policies):
                raise
            # A kernel without nftables does for a node without policies; `reconcile` complains.
            self.look()


class PolicyEnforcingPodNetwork:
    """A PodNetwork that enforces a pod's policies before its containers can start."""

    def __init__(self, network: PodNetwork, policies: NetworkPolicyEnforcer) -> None:
        self._network = network
        self._policies = policies

    async def reserve(self, uid: str) -> Attachment:
        """Hold the pod's address and namespace."""
        return await self._network.reserve(uid)

    async def attach(
        self,
        uid: str,
        hostname: str,
        *,
        sysctls: Mapping[str, str],
        bandwidth: Bandwidth = UNLIMITED,
        loopback: bool = False,
    ) -> Attachment:
        """Give the pod its place, under its policies; NetworkError if they cannot be put in force."""
        made = await self._network.attach(
            uid, hostname, sysctls=sysctls, bandwidth=bandwidth, loopback=loopback
        )
        await self._policies.admit()
        return made

    async def detach(self, uid: str) -> None:
        """Take all of it away."""
        await self._network.detach(uid)
        self._policies.look()

    async def list(self) -> Sequence[Attachment]:
        """Return every pod that holds an address."""
        return await self._network.list()

    async def traffic(self, uid: str) -> TrafficCounters:
        """Return the pod's counters."""
        return await self._network.traffic(uid)
