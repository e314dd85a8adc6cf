"""ResourceClaim controller: frees the devices of pods that have ended (pkg/controller/resourceclaim)."""

from edgekube.api.edge.resource_claims import FINALIZER, pod_resource_claims
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.kinds.resource_v1 import RESOURCE_CLAIMS
from edgekube.api.resource import Key, key_of
from edgekube.api.types import resource_v1
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.controller_refs import get_controller_of


class ResourceClaimReconciler:
    """Keys are claims. Reads the same cache of pods as the scheduler, so it knows every pod that one is reserved for."""

    def __init__(self, context: ControllerContext) -> None:
        self.pods = context.informers.of(PODS)
        self.claims = context.informers.of(RESOURCE_CLAIMS)
        self._writer = ObjectWriter(context.client, self.claims)

    async def reconcile(self, key: Key) -> float | None:
        """Take one step: end reservations and with the last the allocation, let a claim go, or delete a generated one."""
        claim = self.claims.get(key)
        if claim is None:
            return None
        meta = {"resourceVersion": claim.metadata.resource_version}
        users = [
            each
            for each in claim.status.reserved_for
            if each.resource != "pods" or self._lives(claim, each.name, each.uid)
        ]
        # Without the finalizer somebody else has allocated it, and will take that back.
        if users or FINALIZER not in claim.metadata.finalizers:
            if len(users) < len(claim.status.reserved_for):
                await self._writer.patch(
                    key, {"metadata": meta, "status": {"reservedFor": users}}, subresource="status"
                )
        elif claim.status.allocation is not None:
            status = {"reservedFor": None, "allocation": None, "devices": None}
            await self._writer.patch(key, {"metadata": meta, "status": status}, subresource="status")
        elif claim.metadata.deletion_timestamp:
            others = [each for each in claim.metadata.finalizers if each != FINALIZER]
            await self._writer.patch(key, {"metadata": {**meta, "finalizers": others}})
        elif (
            (owner := get_controller_of(claim))
            and owner.kind == "Pod"
            and not self._lives(claim, owner.name, owner.uid)
        ):
            await self._writer.delete(claim)
        return None

    def _lives(self, claim: resource_v1.ResourceClaim, name: str, uid: str) -> bool:
        pod = self.pods.get(Key(claim.metadata.namespace, name))
        if pod is None or pod.metadata.uid != uid or pod.status.phase in TERMINAL_PHASES:
            return False
        return bool(pod.spec.node_name) or not pod.metadata.deletion_timestamp


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = ResourceClaimReconciler(context)
    controller = Controller("resource-claims", logic)
    controller.watch(logic.claims, lambda claim: [key_of(claim)])
    controller.watch(logic.pods, lambda pod: pod_resource_claims(pod).values())
    return controller
