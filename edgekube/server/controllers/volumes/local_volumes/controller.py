"""Reads the state of each local-path volume from the caches, and applies the plan for it."""

from collections.abc import Iterable

from msgspec.structs import replace

from edgekube.api.edge.backups import SECRET_FIELDS, configuration_in
from edgekube.api.edge.local_volumes import LocalVolume, recorded_claims
from edgekube.api.helpers.disruption_target import disruption_status
from edgekube.api.helpers.persistent_volumes import Claim, Volume, is_bound_to_claim, storage_class_name
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.pod_references import BACKUP_SECRET, has_volume_claims, pod_claims
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.kinds.node_v1 import RUNTIME_CLASSES
from edgekube.api.kinds.resource_v1 import RESOURCE_CLAIM_TEMPLATES
from edgekube.api.kinds.storage_v1 import STORAGE_CLASSES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.index import Index
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.clock import Clock
from edgekube.lib.formats.decoding import MalformedData
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.devices.expected_claims import with_released_devices
from edgekube.server.controllers.nodes.health import is_node_ready
from edgekube.server.controllers.nodes.taint_eviction import evict
from edgekube.server.controllers.volumes.inventories import Inventories
from edgekube.server.controllers.volumes.local_volumes.next_pods import NextPods, patterns_of
from edgekube.server.controllers.volumes.local_volumes.persistent_volumes import new_local_volume
from edgekube.server.controllers.volumes.local_volumes.plan import (
    depends_on_time,
    plan,
    planned_status,
    sends_data_elsewhere,
)
from edgekube.server.controllers.volumes.local_volumes.review import with_review
from edgekube.server.controllers.volumes.local_volumes.set_aside import is_over_limit
from edgekube.server.controllers.volumes.local_volumes.settings import with_settings
from edgekube.server.controllers.volumes.local_volumes.state import Plan, VolumeState, primary_name
from edgekube.server.controllers.volumes.local_volumes.transitions import step_error
from edgekube.server.scheduler.placement import Placement

RECHECK_SECONDS = 5.0
RETENTION_CHECK_SECONDS = 60.0
STANDBY_RECHECK_SECONDS = 60.0
"""The controller does not watch the other pods, the devices and the free space of standby nodes."""


def _claim_key(volume: LocalVolume) -> Key:
    return Key(volume.spec.claim_namespace, volume.spec.claim_name)


class _ChangeTimer:
    """Measures how long a value has been the same for each volume."""

    def __init__(self, tick: Clock) -> None:
        self._tick = tick
        self._values: dict[Key, tuple[object, float]] = {}

    def seconds(self, key: Key, value: object) -> float:
        now = self._tick()
        if key not in self._values or self._values[key][0] != value:
            self._values[key] = (value, now)
        return now - self._values[key][1]

    def forget(self, key: Key) -> None:
        self._values.pop(key, None)


class LocalVolumeReconciler:
    """Maintains the LocalVolume of each local-path PersistentVolume."""

    def __init__(self, context: ControllerContext) -> None:
        of = context.informers.of
        self._volumes = of(LOCAL_VOLUMES)
        self._persistent = of(core.PERSISTENT_VOLUMES)
        self._claims = of(core.PERSISTENT_VOLUME_CLAIMS)
        self._classes = of(STORAGE_CLASSES)
        self._runtime_classes = of(RUNTIME_CLASSES)
        self._nodes = of(core.NODES)
        self._backup_secrets = of(core.SECRETS, fields=SECRET_FIELDS)
        self._all_pods = of(core.PODS)
        pods = context.informers.subset(core.PODS, has_volume_claims)
        self._pods_by_claim = Index(pods, lambda pod: [key for key, _ in pod_claims(pod)])
        self._by_node = Index(self._volumes, lambda volume: [each.node for each in volume.spec.placements])
        self._by_replication = Index(self._volumes, lambda volume: [volume.spec.copies > 1])
        self._by_pattern = Index(self._volumes, lambda volume: patterns_of(_claim_key(volume)))
        self._next_pods = NextPods(context)
        self._device_templates = of(RESOURCE_CLAIM_TEMPLATES)
        self._inventories = Inventories(context)
        self._writer = ObjectWriter(context.client, self._volumes)
        self._persistent_writer = ObjectWriter(context.client, self._persistent)
        self._pod_writer = ObjectWriter(context.client, self._all_pods)
        self._events = context.events.recorder("local-volume-controller")
        self._options = context.options
        self._pod_timer = _ChangeTimer(context.tick)
        self._primary_timer = _ChangeTimer(context.tick)
        self._offline_timer = _ChangeTimer(context.tick)
        self._retention_timer = _ChangeTimer(context.tick)
        self._error_timer = _ChangeTimer(context.tick)
        # With one worker, each volume of a pod sees the decisions that were made for the others.
        self.controller: Controller[Key] = Controller("local-volumes", self, workers=1)
        self.controller.wait_for(self._inventories.informer)
        watch = self.controller.watch
        watch(self._volumes, lambda volume: {key_of(volume), *self._keys_of_group(_claim_key(volume))})
        watch(self._persistent, lambda each: [key_of(each)])
        watch(self._claims, self._keys_of_claim)
        watch(self._classes, lambda _class: map(key_of, self._volumes))
        watch(self._backup_secrets, lambda _secret: map(key_of, self._volumes))
        watch(self._nodes, self._keys_of_node, size=lambda _key: len(self._nodes))
        watch(pods, lambda pod: self._keys_of_claims(key for key, _ in pod_claims(pod)))
        self._next_pods.watch(self.controller, lambda pattern: map(key_of, self._by_pattern.of(pattern)))
        self.controller.wait_for(self._device_templates)
        self.controller.wait_for(self._runtime_classes)

    def _keys_of_claim(self, claim: Claim) -> set[Key]:
        own = [Key("", claim.spec.volume_name)] if claim.spec.volume_name else []
        return self._keys_of_group(key_of(claim)).union(own)

    def _keys_of_group(self, claim: Key) -> set[Key]:
        return self._keys_of_claims(self._group_of(claim))

    def _group_of(self, claim: Key) -> set[Key]:
        """Return a claim and the local-path claims that pods tie to it, directly or through other ones."""
        group = {claim}
        pending = [claim]
        while pending:
            for other in self._claims_beside(pending.pop()) - group:
                if any(map(self._volumes.get, self._keys_of_claims([other]))):
                    group.add(other)
                    pending.append(other)
        return group

    def _recorded_beside(self, claim: Key) -> set[Key]:
        volumes = filter(None, map(self._volumes.get, self._keys_of_claims([claim])))
        return {Key(claim.namespace, name) for volume in volumes for name in recorded_claims(volume)}

    def _claims_beside(self, claim: Key) -> set[Key]:
        return {
            *(key for pod in self._pods_of(claim) for key, _ in pod_claims(pod)),
            *(other for other in self._recorded_beside(claim) if claim in self._recorded_beside(other)),
            *self._next_pods.claims_beside(claim),
        }

    def _pods_of(self, claim: Key) -> list[core_v1.Pod]:
        pods = self._pods_by_claim.of(claim)
        return [
            pod for pod in pods if pod.status.phase not in TERMINAL_PHASES or pod.metadata.deletion_timestamp
        ]

    def _keys_of_node(self, node: core_v1.Node) -> Iterable[Key]:
        return map(key_of, self._by_node.of(node.metadata.name) + self._by_replication.of(value=True))

    def _keys_of_claims(self, keys: Iterable[Key]) -> set[Key]:
        """Return the keys of the claims' volumes. A claim can name any volume, so the binding is checked."""
        claims = filter(None, map(self._claims.get, keys))
        pairs = ((self._persistent.get(Key("", claim.spec.volume_name)), claim) for claim in claims)
        return {key_of(volume) for volume, claim in pairs if volume and is_bound_to_claim(volume, claim)}

    def _claim_of(self, persistent: Volume | None) -> Claim | None:
        if persistent is None or (ref := persistent.spec.claim_ref) is None:
            return None
        self._claims.require_readable(key := Key(ref.namespace, ref.name))
        claim = self._claims.get(key)
        return claim if claim and is_bound_to_claim(persistent, claim) else None

    async def reconcile(self, key: Key) -> float | None:
        """Take the next step for the volume with this name."""
        return await self._reconcile(key, is_readmitted=False)

    async def _reconcile(self, key: Key, *, is_readmitted: bool) -> float | None:
        if known := self._volumes.get(key):
            await self._next_pods.admit(key, _claim_key(known))
            await self._next_pods.find_pinned(key, self._pods_of(_claim_key(known)))
        placement = await self._options.placement()
        self._volumes.require_readable(key)
        self._persistent.require_readable(key)
        persistent = self._persistent.get(key)
        claim = self._claim_of(persistent)
        if (volume := self._volumes.get(key)) is None:
            self._pod_timer.forget(key)
            self._primary_timer.forget(key)
            self._retention_timer.forget(key)
            self._error_timer.forget(key)
            self._offline_timer.forget(key)
            self._next_pods.forget(key)
            nodes = {node.metadata.name: node for node in self._nodes}
            if persistent and (created := new_local_volume(persistent, nodes, claim=claim)):
                # A node must not create a plain directory that it would have to convert at once.
                state = self._read_state(created, persistent, claim=claim, placement=placement)
                created = with_review(created, state.disks)
                await self._writer.create(replace(created, spec=with_settings(state, created.spec)))
            return None
        state = self._read_state(volume, persistent, claim=claim, placement=placement)
        planned = plan(state)
        if not is_readmitted and sends_data_elsewhere(state, planned):
            # The rules of admission may have changed since the last dry run.
            self._next_pods.forget(key)
            return await self._reconcile(key, is_readmitted=True)
        needs_recheck = volume.spec.copies > 1 or any(map(is_over_limit, volume.status.nodes))
        recheck = STANDBY_RECHECK_SECONDS if needs_recheck else None
        await self._apply(state, planned)
        if claim and planned.event:
            self._events.record(claim, planned.event)
        if claim and planned.message not in {"", volume.status.message}:
            self._events.warning(claim, "VolumeDegraded", planned.message)
        if volume.spec.retention:
            return RETENTION_CHECK_SECONDS
        return RECHECK_SECONDS if depends_on_time(state) else recheck

    def _read_state(
        self, volume: LocalVolume, persistent: Volume | None, *, claim: Claim | None, placement: Placement
    ) -> VolumeState:
        key = key_of(volume)
        # A quarantined Node must not count as removed, and a quarantined pod must not count as stopped.
        for each in volume.spec.placements:
            self._nodes.require_readable(Key("", each.node))
        if claim and volume.spec.copies > 1:
            self._all_pods.require_complete(claim.metadata.namespace)
        pods = self._pods_of(key_of(claim)) if claim else []
        nodes = {node.metadata.name: node for node in self._nodes}
        step = (volume.spec.transition, volume.spec.handover, bool(step_error(volume)))
        templates = self._device_templates
        pods, placement = with_released_devices(pods, placement, templates=templates)
        next_pods, placement = with_released_devices(
            self._next_pods.admitted(key), placement, templates=templates
        )
        group = self._group_of(key_of(claim)) if claim else set()
        siblings = list(filter(None, map(self._volumes.get, sorted(self._keys_of_claims(group) - {key}))))
        primary = nodes.get(primary_name(volume))
        count = (volume.spec.retention, volume.status.retained_hours)
        return VolumeState(
            volume=volume,
            persistent=persistent,
            disks=self._inventories.about(key.name, _claim_key(volume)),
            nodes=nodes,
            placement=placement,
            claim=claim,
            storage_class=self._classes.get(Key("", storage_class_name(persistent))) if persistent else None,
            runtime_handlers={each.metadata.name: each.handler for each in self._runtime_classes},
            pods=pods,
            siblings=siblings,
            sibling_data=[
                data
                for each in siblings
                if volume.spec.review
                for data in self._inventories.about(each.metadata.name, _claim_key(each)).held
            ],
            sibling_claims=[]
            if volume.spec.is_ephemeral
            else list(filter(None, map(self._claims.get, group))),
            next_pods=next_pods,
            rejected_pods=self._next_pods.rejected(key),
            copy_ages=self._options.copy_ages,
            free_disk_bytes=self._options.free_disk_bytes,
            offline_seconds=self._offline_timer.seconds(
                key, (primary_name(volume), primary and is_node_ready(primary))
            ),
            volume_counts={name: self._by_node.count(name) for name in nodes},
            has_backups=self._has_backups(volume),
            now=self._options.clock(),
            lease_age_seconds=self._options.pod_lease_age(primary_name(volume)),
            same_pods_seconds=self._pod_timer.seconds(key, {pod.metadata.uid for pod in pods}),
            same_primary_seconds=self._primary_timer.seconds(
                key, (volume.spec.epoch, volume.spec.transition)
            ),
            # No data expires while the owner has disabled local storage.
            uncounted_seconds=self._retention_timer.seconds(key, count)
            if self._options.local_storage
            else 0.0,
            error_seconds=self._error_timer.seconds(key, step),
        )

    def _has_backups(self, volume: LocalVolume) -> bool:
        try:
            return bool(configuration_in(self._backup_secrets.get(BACKUP_SECRET)).destination.url)
        except MalformedData:
            return volume.status.backup is not None

    async def _apply(self, state: VolumeState, planned: Plan) -> None:
        volume = state.volume
        if not planned.spec.placements:
            await self._writer.delete(volume)
            return
        volume_status = planned_status(state, planned)
        if planned.persistent:
            await self._persistent_writer.update(planned.persistent)
        for pod in planned.evict:
            message = f"The volume of the claim {volume.spec.claim_name} has moved to {state.primary}"
            status = disruption_status(pod, "VolumeMoved", message=message, now=state.now)
            await evict(self._pod_writer, pod, status=status)
        if volume_status != volume.status:
            volume = await self._writer.update(replace(volume, status=volume_status), subresource="status")
        if planned.spec != volume.spec:
            await self._writer.update(replace(volume, spec=planned.spec))


def build(context: ControllerContext) -> Controller[Key]:
    """Create the LocalVolume controller."""
    return LocalVolumeReconciler(context).controller
