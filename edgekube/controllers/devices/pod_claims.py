"""Generates the ResourceClaims of a pod: from templates, and from limits such as `edgekube.io/camera: 1` (KEP-5004)."""

from typing import Any

from edgekube.api import quantity
from edgekube.api.devices import SHARED_KINDS, class_name
from edgekube.api.errors import Forbidden, Invalid
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.kinds.resource_v1 import RESOURCE_CLAIM_TEMPLATES, RESOURCE_CLAIMS
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1, resource_v1
from edgekube.control.reconcile import Controller
from edgekube.control.resource_claims import (
    EXTENDED,
    KIND_OF_RESOURCE,
    are_claims_generated,
    pod_resource_claims,
)
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.controller_refs import controller_reference
from edgekube.controllers.pods import is_active

RETRY_SECONDS = 10.0
FAILED = "FailedResourceClaimCreation"


def extended_template(spec: core_v1.PodSpec) -> resource_v1.ResourceClaimTemplateSpec:
    """Return the claim that a pod's limits stand for: a request for each kind of device."""
    requests = []
    for resource, kind in KIND_OF_RESOURCE.items():
        running = peak = 0
        for container in spec.init_containers:
            peak = max(peak, running + _limit(container, resource))
            running += _limit(container, resource) if container.restart_policy == "Always" else 0
        if count := max(peak, running + sum(_limit(each, resource) for each in spec.containers)):
            exactly = resource_v1.ExactDeviceRequest(
                device_class_name=class_name(kind), count=1 if kind in SHARED_KINDS else count
            )
            requests.append(resource_v1.DeviceRequest(name=kind, exactly=exactly))
    return resource_v1.ResourceClaimTemplateSpec(
        metadata=meta_v1.ObjectMeta(annotations={"resource.kubernetes.io/extended-resource-claim": "true"}),
        spec=resource_v1.ResourceClaimSpec(devices=resource_v1.DeviceClaim(requests=tuple(requests))),
    )


def claim_statuses(pod: core_v1.Pod) -> dict[str, Any]:
    """Return the fields of a pod's status that name its generated claims."""
    claims = pod_resource_claims(pod)
    status: dict[str, Any] = {
        "resourceClaimStatuses": [
            {"name": entry.name, "resourceClaimName": claims[entry.name].name}
            for entry in pod.spec.resource_claims
            if entry.resource_claim_template_name
        ]
    }
    if EXTENDED in claims:
        mappings = [
            {"containerName": container.name, "resourceName": resource, "requestName": kind}
            for container in (*pod.spec.init_containers, *pod.spec.containers)
            for resource, kind in KIND_OF_RESOURCE.items()
            if _limit(container, resource)
        ]
        status["extendedResourceClaimStatus"] = {
            "resourceClaimName": claims[EXTENDED].name,
            "requestMappings": mappings,
        }
    return status


def _limit(container: core_v1.Container, resource: str) -> int:
    return quantity.value(container.resources.limits.get(resource, "0")) if container.resources else 0


class PodClaimReconciler:
    """Keys are pods that wait for a node; only the scheduler allocates, so that others' claims would be of no use."""

    def __init__(self, context: ControllerContext) -> None:
        self.pods = context.informers.of(PODS)
        self.claims = context.informers.of(RESOURCE_CLAIMS)
        self.templates = context.informers.of(RESOURCE_CLAIM_TEMPLATES)
        self._writer = ObjectWriter(context.client, self.claims)
        self._pod_writer = ObjectWriter(context.client, self.pods)
        self._events = context.events.recorder("resource_claim")

    async def reconcile(self, key: Key) -> float | None:
        """Create the missing claims, then name them in the pod's status, which lets the scheduler begin."""
        pod = self.pods.get(key)
        if pod is None or pod.spec.node_name or not is_active(pod):
            return None
        templates = {entry.name: entry.resource_claim_template_name for entry in pod.spec.resource_claims}
        for entry, claim in pod_resource_claims(pod).items():
            if templates.get(entry) == "" or self.claims.get(claim) is not None:
                continue
            if problem := await self._create(pod, claim, templates.get(entry)):
                self._events.warning(pod, FAILED, f"PodResourceClaim {entry}: {problem}")
                return RETRY_SECONDS
        if not are_claims_generated(pod):
            patch = {"metadata": {"uid": pod.metadata.uid}, "status": claim_statuses(pod)}
            await self._pod_writer.patch(key, patch, subresource="status")
        return None

    async def _create(self, pod: core_v1.Pod, key: Key, template_name: str | None) -> str:
        """Create a claim from a template (None: from the pod's limits); return why that fails, else ""."""
        if template_name is None:
            template = extended_template(pod.spec)
        elif found := self.templates.get(Key(key.namespace, template_name)):
            template = found.spec
        else:
            return f'resource claim template "{template_name}" not found'
        given = template.metadata or meta_v1.ObjectMeta()
        meta = meta_v1.ObjectMeta(
            name=key.name, namespace=key.namespace, labels=given.labels, annotations=given.annotations,
            owner_references=(controller_reference(pod),),
        )  # fmt: skip
        try:
            await self._writer.create(
                resource_v1.ResourceClaim(
                    metadata=meta, spec=template.spec or resource_v1.ResourceClaimSpec()
                )
            )
        except (Forbidden, Invalid) as error:
            return str(error)
        return ""


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = PodClaimReconciler(context)
    controller = Controller("pod-resource-claims", logic)
    controller.watch(
        logic.pods, lambda pod: [key_of(pod)] if not pod.spec.node_name and pod_resource_claims(pod) else []
    )
    controller.watch(
        logic.claims,
        lambda claim: [Key(claim.metadata.namespace, each.name) for each in claim.metadata.owner_references],
    )
    controller.wait_for(logic.templates)
    return controller
