"""Releases the devices of pods that have terminated, like Kubernetes' pkg/controller/resourceclaim."""

from edgekube.api.edge.resource_claims import FINALIZER, pod_resource_claims
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.kinds.resource_v1 import RESOURCE_CLAIMS
from edgekube.api.resource import Key, key_of
from edgekube.api.types import resource_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import get_controller_of


class ResourceClaimReconciler:
    """Cleans up ResourceClaims that pods no longer use.

    This controller uses the same pod cache as the scheduler. A pod for which the scheduler has reserved a
    claim is therefore never missing because of cache lag.
    """

    def __init__(self, context: ControllerContext) -> None:
        self.pods = context.informers.of(PODS)
        self.claims = context.informers.of(RESOURCE_CLAIMS)
        self._writer = ObjectWriter(context.client, self.claims)

    async def reconcile(self, key: Key) -> float | None:
        """Perform the next cleanup step for one ResourceClaim.

        First, the reservations of terminated pods are removed. When no reservation remains, the claim is
        deallocated. After that, the finalizer is removed if the claim is being deleted. A claim that was
        generated for a terminated pod is deleted.
        """
        claim = self.claims.get(key)
        if claim is None:
            return None
        meta = {"resourceVersion": claim.metadata.resource_version}
        consumers = [
            each
            for each in claim.status.reserved_for
            if each.resource != "pods" or self._is_pod_alive(claim, each.name, each.uid)
        ]
        # A claim without the finalizer was allocated by another component, which must also deallocate it.
        if consumers or FINALIZER not in claim.metadata.finalizers:
            if len(consumers) < len(claim.status.reserved_for):
                await self._writer.patch(
                    key, {"metadata": meta, "status": {"reservedFor": consumers}}, subresource="status"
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
            and not self._is_pod_alive(claim, owner.name, owner.uid)
        ):
            await self._writer.delete(claim)
        return None

    def _is_pod_alive(self, claim: resource_v1.ResourceClaim, name: str, uid: str) -> bool:
        """Return whether the pod with this name and UID is running or could still run."""
        key = Key(claim.metadata.namespace, name)
        self.pods.require_readable(key)
        pod = self.pods.get(key)
        if pod is None or pod.metadata.uid != uid or pod.status.phase in TERMINAL_PHASES:
            return False
        return bool(pod.spec.node_name) or not pod.metadata.deletion_timestamp


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that cleans up ResourceClaims."""
    reconciler = ResourceClaimReconciler(context)
    controller = Controller("resource-claims", reconciler)
    controller.watch(reconciler.claims, lambda claim: [key_of(claim)])
    controller.watch(reconciler.pods, lambda pod: pod_resource_claims(pod).values())
    return controller
