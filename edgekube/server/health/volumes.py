"""Maintain an in-memory VolumeSummary for each claim that is bound to a local-path volume."""

import asyncio
import time
from collections.abc import Iterable

from edgekube.api.edge.backups import SECRET_FIELDS, configuration_in
from edgekube.api.edge.copy_evidence import GRACE_SECONDS, CopyAges, no_confirmations
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.helpers.pod_references import BACKUP_SECRET
from edgekube.api.helpers.taints import OUT_OF_SERVICE
from edgekube.api.kinds.core_v1 import NODES, PERSISTENT_VOLUME_CLAIMS, SECRETS
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES, VolumeSummary
from edgekube.api.resource import Key, key_of
from edgekube.client.control.informer import Informers
from edgekube.client.control.object_cache import ObjectCache
from edgekube.client.control.reconcile import Controller
from edgekube.lib.clock import Clock
from edgekube.lib.formats.decoding import MalformedData
from edgekube.server.health.check import Check
from edgekube.server.health.plan import OFFLINE_MESSAGES, status_of
from edgekube.server.health.volume_plan import plan_summary

RECHECK_SECONDS = 30.0
"""The interval at which a volume is checked again while a copy or a backup can become too old."""


def _claim_of(volume: LocalVolume) -> Key:
    return Key(volume.spec.claim_namespace, volume.spec.claim_name)


def _nodes_of(volume: LocalVolume) -> Iterable[str]:
    return [each.node for each in volume.spec.placements]


class VolumeSummaryController:
    """The controller that fills the cache `summaries`. Its work queue keys are those of the claims."""

    name = "volume-summaries"

    def __init__(
        self, informers: Informers, *, clock: Clock = time.time, copy_ages: CopyAges = no_confirmations
    ) -> None:
        self.summaries: ObjectCache[VolumeSummary] = ObjectCache()
        self._clock = clock
        self._copy_ages = copy_ages
        self._tick = asyncio.get_running_loop().time
        self._started_at = self._tick()
        self._backup_secrets = informers.of(SECRETS, fields=SECRET_FIELDS)
        self._nodes = informers.of(NODES)
        self._claims = informers.of(PERSISTENT_VOLUME_CLAIMS)
        self._volumes = informers.of(LOCAL_VOLUMES)
        volumes_on = informers.index(LOCAL_VOLUMES, _nodes_of)
        self._controller: Controller[Key] = Controller(self.name, self)
        self._controller.watch(self._claims, lambda claim: (key_of(claim),))
        self._controller.watch(self._volumes, lambda volume: (_claim_of(volume),))
        self._controller.watch(self._nodes, lambda node: map(_claim_of, volumes_on.of(node.metadata.name)))

    def check(self) -> Check:
        """Return the check that lists the problems of the volumes."""
        return Check(
            name="volumes",
            find=lambda: (each for volume in self.summaries for each in volume.problems),
            inputs=(self.summaries,),
        )

    async def run(self) -> None:
        """Keep the summaries up to date until canceled. `summaries.synced` is set once all of them exist."""
        for cache in (self._nodes, self._claims, self._volumes):
            await cache.synced.wait()
        self._mark_synced()
        await self._controller.run()

    async def reconcile(self, key: Key) -> float | None:
        """Update the summary of one claim, and return the seconds until the next check, if it needs one."""
        try:
            return self._update(key)
        finally:
            self._mark_synced()

    def _mark_synced(self) -> None:
        if not len(self._controller.queue):
            self.summaries.synced.set()

    def _update(self, key: Key) -> float | None:
        claim = self._claims.get(key)
        volume = self._volumes.get(Key("", claim.spec.volume_name)) if claim else None
        # A claim can name any volume, including one of another namespace.
        if volume is None or _claim_of(volume) != key:
            self.summaries.delete(key)
            return None
        nodes = [node for name in _nodes_of(volume) if (node := self._nodes.get(Key("", name)))]
        online = {node.metadata.name: status_of(node)[0] not in OFFLINE_MESSAGES for node in nodes}
        summary = plan_summary(
            volume,
            online,
            now=self._clock(),
            out_of_service={
                node.metadata.name
                for node in nodes
                for taint in node.spec.taints
                if taint.key == OUT_OF_SERVICE
            },
            copy_ages=self._copy_ages,
            siblings=[each for name in volume.status.siblings if (each := self._volumes.get(Key("", name)))],
            is_starting=self._tick() - self._started_at < GRACE_SECONDS,
            backup_schedule=self._backup_schedule(),
        )
        if summary is None:
            self.summaries.delete(key)
        elif summary != self.summaries.get(key):
            self.summaries.set(summary)
        return RECHECK_SECONDS if volume.spec.copies > 1 or volume.status.backup else None

    def _backup_schedule(self) -> str:
        try:
            configuration = configuration_in(self._backup_secrets.get(BACKUP_SECRET))
        except MalformedData:
            return ""  # The backup service reports the invalid Secret.
        return configuration.schedule if configuration.destination.url else ""
