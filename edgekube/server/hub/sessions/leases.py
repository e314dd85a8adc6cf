"""Renews the Leases of connected nodes on their behalf, so that heartbeats cost no traffic."""

import asyncio
import logging
import math
import time
from collections.abc import Sequence

from edgekube.api.errors import AlreadyExists, NotFound, StatusError
from edgekube.api.helpers.conditions import has_condition
from edgekube.api.kinds import coordination_v1 as coordination
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import coordination_v1, core_v1, meta_v1
from edgekube.client.base import Unreachable
from edgekube.client.control.informer import Informers
from edgekube.lib.clock import Clock, format_micro_time
from edgekube.lib.rate_limit import TokenBucket
from edgekube.lib.tasks import TaskGroup
from edgekube.server.hub.node_clients import NodeClients

log = logging.getLogger(__name__)

NAMESPACE = "kube-node-lease"
LEASE_SECONDS = 40
"""The duration of a Lease, which is the Kubernetes default and equals four renewal rounds.

It is multiplied in fleets where a Lease is not renewed in every round.
"""
RENEWED_PER_ROUND = 50
"""The approximate number of Leases that are renewed in one round.

In larger fleets, the renewals are spread over several rounds. This is safe because the hub detects offline
nodes from their connections, and the Leases only reflect the result.
"""


class NodeLeases:
    """Renews one Lease for each node."""

    def __init__(self, clients: NodeClients, informers: Informers, *, clock: Clock = time.time) -> None:
        self._clients = clients
        self._clock = clock
        self._nodes = informers.of(core.NODES)
        self._round = 0
        self._rounds = 1
        self._arrivals = TokenBucket(RENEWED_PER_ROUND / 10, 2 * RENEWED_PER_ROUND)

    async def renew_on_arrival(self, name: str) -> None:
        """Renew the Lease of a node that has just connected.

        For Ready nodes, these renewals are rate limited. A Lease that exceeds the limit is left to the
        next periodic renewal.
        """
        await self._nodes.synced.wait()
        node = self._nodes.get(Key("", name))
        if node is None:
            return
        # A node that is not Ready skips the rate limit, because the node controller is waiting for its Lease.
        is_ready = has_condition(node.status.conditions, "Ready")
        if not is_ready or self._arrivals.take(asyncio.get_running_loop().time()):
            await self.renew(name)

    async def renew_some(self, connected: Sequence[str]) -> None:
        """Renew the Leases of the next group of connected nodes.

        Large fleets are divided into groups, and each call handles one group, to spread the writes over time.
        """
        self._round = self._round + 1
        self._rounds = math.ceil(len(self._nodes) / RENEWED_PER_ROUND) or 1
        async with TaskGroup() as group:
            for name in connected:
                if (hash(name) + self._round) % self._rounds == 0:
                    group.create_task(self.renew(name), name=f"hub-lease-{name}")

    async def renew(self, name: str) -> None:
        """Renew a node's Lease, and create it if it does not exist.

        A failure is only logged, because the next renewal follows soon.
        """
        node = self._nodes.get(Key("", name))
        if node is None:
            return
        key = Key(NAMESPACE, name)
        now = format_micro_time(self._clock())
        try:
            await self._clients(name).patch(
                coordination.LEASES,
                key,
                {"spec": {"renewTime": now, "leaseDurationSeconds": LEASE_SECONDS * self._rounds}},
            )
        except NotFound:
            await self._create(key, node, now)
        except (StatusError, Unreachable) as error:
            log.warning("cannot renew the Lease of node %s: %s", name, error)

    async def _create(self, key: Key, node: core_v1.Node, now: str) -> None:
        owner = meta_v1.OwnerReference(
            api_version="v1", kind="Node", name=node.metadata.name, uid=node.metadata.uid
        )
        lease = coordination_v1.Lease(
            metadata=meta_v1.ObjectMeta(name=key.name, namespace=key.namespace, owner_references=(owner,)),
            spec=coordination_v1.LeaseSpec(
                holder_identity=key.name, lease_duration_seconds=LEASE_SECONDS * self._rounds, renew_time=now
            ),
        )
        try:
            await self._clients(key.name).create(coordination.LEASES, lease)
        except AlreadyExists:
            return
        except (StatusError, Unreachable) as error:
            log.warning("cannot create the Lease of node %s: %s", key.name, error)
