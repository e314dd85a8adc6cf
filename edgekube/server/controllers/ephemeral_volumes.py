"""Creates a PersistentVolumeClaim for each generic ephemeral volume of a pod (KEP-1698).

The pod owns the claim, so the claim is deleted together with the pod.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from edgekube.api.errors import AlreadyExists
from edgekube.api.helpers.pod_references import has_volume_claims
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import controller_reference, is_controlled_by, owner_keys
from edgekube.server.controllers.pods import is_active


@dataclass(frozen=True, slots=True)
class Plan:
    """The PVCs to create for a pod's generic ephemeral volumes.

    It also holds the names of the required PVCs that already exist but do not belong to the pod.
    """

    create: tuple[core_v1.PersistentVolumeClaim, ...]
    foreign: tuple[str, ...]


def ephemeral_volumes_of(pod: core_v1.Pod) -> Iterable[core_v1.Volume]:
    """Return a pod's generic ephemeral volumes.

    The result is empty if the pod is finished or terminating.
    """
    if not is_active(pod):
        return ()
    return [
        volume for volume in pod.spec.volumes if volume.ephemeral and volume.ephemeral.volume_claim_template
    ]


def plan(pod: core_v1.Pod, claims: dict[str, core_v1.PersistentVolumeClaim]) -> Plan:
    """Decide which PVCs to create for a pod's generic ephemeral volumes.

    `claims` holds the existing PVCs by name.
    """
    create = []
    foreign = []
    for volume in ephemeral_volumes_of(pod):
        name = f"{pod.metadata.name}-{volume.name}"
        existing = claims.get(name)
        if existing is None:
            create.append(_new_claim(pod, volume, name))
        elif not is_controlled_by(existing, pod):
            foreign.append(name)
    return Plan(tuple(create), tuple(foreign))


def _new_claim(pod: core_v1.Pod, volume: core_v1.Volume, name: str) -> core_v1.PersistentVolumeClaim:
    template = volume.ephemeral.volume_claim_template if volume.ephemeral else None
    assert template is not None
    meta = template.metadata or meta_v1.ObjectMeta()
    return core_v1.PersistentVolumeClaim(
        metadata=meta_v1.ObjectMeta(
            name=name,
            namespace=pod.metadata.namespace,
            labels=meta.labels,
            annotations=meta.annotations,
            owner_references=(controller_reference(pod),),
        ),
        spec=template.spec,
    )


class EphemeralVolumeReconciler:
    """Creates PersistentVolumeClaims for the generic ephemeral volumes of pods."""

    def __init__(self, context: ControllerContext) -> None:
        self.pods = context.informers.subset(core.PODS, has_volume_claims)
        self.claims = context.informers.of(core.PERSISTENT_VOLUME_CLAIMS)
        self._writer = ObjectWriter(context.client, self.claims)
        self._events = context.events.recorder("ephemeral_volume")

    async def reconcile(self, key: Key) -> float | None:
        """Create the missing ephemeral volume claims of one pod."""
        pod = self.pods.get(key)
        if pod is None:
            return None
        names = [f"{key.name}-{volume.name}" for volume in ephemeral_volumes_of(pod)]
        found = {name: claim for name in names if (claim := self.claims.get(Key(key.namespace, name)))}
        planned = plan(pod, found)
        for name in planned.foreign:
            message = (
                f'PVC "{key.namespace}/{name}" was not created for pod "{key.namespace}/{key.name}" '
                "(pod is not owner)"
            )
            self._events.warning(pod, "FailedBinding", f"ephemeral volume controller: {message}")
        for claim in planned.create:
            try:
                await self._writer.create(claim)
            except AlreadyExists:
                await self._writer.get_live(key_of(claim))
                return 1.0
        return None


def build(context: ControllerContext) -> Controller[Key]:
    """Create the ephemeral volume controller."""
    reconciler = EphemeralVolumeReconciler(context)
    controller = Controller("ephemeral-volume", reconciler)
    controller.watch(reconciler.pods, lambda pod: [key_of(pod)] if ephemeral_volumes_of(pod) else [])
    controller.watch(reconciler.claims, lambda claim: owner_keys(claim, "Pod"))
    return controller
