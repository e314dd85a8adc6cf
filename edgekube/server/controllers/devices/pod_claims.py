"""Creates the ResourceClaims of pods.

Claims are generated from ResourceClaimTemplates and from extended resource limits such as
`edgekube.io/camera: 1` (KEP-5004).
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from edgekube.api import quantity
from edgekube.api.edge.devices import CLASS_RESOURCE_PREFIX, SHARED_KINDS, class_name
from edgekube.api.edge.resource_claims import (
    EXTENDED,
    KIND_OF_RESOURCE,
    are_claims_generated,
    generated_claim,
    pod_resource_claims,
)
from edgekube.api.errors import Forbidden, Invalid, is_namespace_terminating
from edgekube.api.helpers.node_affinity import matches_node, matches_node_selector
from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.api.kinds.resource_v1 import DEVICE_CLASSES, RESOURCE_CLAIM_TEMPLATES, RESOURCE_CLAIMS
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1, resource_v1
from edgekube.client.control.index import Index
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import controller_reference
from edgekube.server.controllers.pods import is_active

RETRY_SECONDS = 10.0
FAILED = "FailedResourceClaimCreation"


def claim_statuses(
    pod: core_v1.Pod, claims: Mapping[str, Key], *, classes: Mapping[str, str]
) -> dict[str, Any]:
    """Return the fields of a pod's status that list its generated ResourceClaims.

    Args:
        pod: The pod.
        claims: The key of each ResourceClaim, by the name of its entry in `spec.resourceClaims`. The claim
            for extended resources is listed under `EXTENDED`.
        classes: The DeviceClass name for each of the pod's extended resources.
    """
    status: dict[str, Any] = {
        "resourceClaimStatuses": [
            {"name": entry.name, "resourceClaimName": claims[entry.name].name}
            if entry.name in claims
            else {"name": entry.name}
            for entry in pod.spec.resource_claims
            if entry.resource_claim_template_name
        ]
    }
    if EXTENDED in claims:
        status["extendedResourceClaimStatus"] = {
            "resourceClaimName": claims[EXTENDED].name,
            "requestMappings": list(request_mappings(pod.spec, classes)),
        }
    return status


def _may_need_claims(pod: core_v1.Pod) -> bool:
    return bool(pod.spec.resource_claims or (not pod.spec.node_name and extended_names(pod.spec)))


class PodClaimReconciler:
    """Creates the ResourceClaims that each pod needs, and records them in the pod's status.

    This controller does not allocate claims. A pod that was bound to a node without the scheduler can
    therefore use only claims that are already allocated.
    """

    def __init__(self, context: ControllerContext) -> None:
        self.pods = context.informers.of(PODS)
        self.claims = context.informers.of(RESOURCE_CLAIMS)
        self.templates = context.informers.of(RESOURCE_CLAIM_TEMPLATES)
        self.classes = context.informers.of(DEVICE_CLASSES)
        self.nodes = context.informers.of(NODES)
        self._writer = ObjectWriter(context.client, self.claims)
        self._pod_writer = ObjectWriter(context.client, self.pods)
        self._events = context.events.recorder("resource_claim")

    async def reconcile(self, key: Key) -> float | None:
        """Create one pod's missing ResourceClaims and list them in the pod's status.

        The pod can be scheduled only after that.
        """
        pod = self.pods.get(key)
        if pod is None or not is_active(pod) or pod.status.phase == "Running":
            return None
        claims = pod_resource_claims(pod)
        classes = driver_classes(pod, self.classes, nodes=list(self.nodes))
        if pod.spec.node_name:
            claims.pop(EXTENDED, None)
        elif classes:
            claims[EXTENDED] = generated_claim(pod, EXTENDED)
        templates = {entry.name: entry.resource_claim_template_name for entry in pod.spec.resource_claims}
        for entry, claim in claims.items():
            if templates.get(entry) == "" or self.claims.get(claim) is not None:
                continue
            if problem := await self._create(pod, entry, template_name=templates.get(entry), classes=classes):
                self._events.warning(pod, FAILED, f"PodResourceClaim {entry}: {problem}")
                return RETRY_SECONDS
        if not are_claims_generated(pod) or (
            EXTENDED in claims and not pod.status.extended_resource_claim_status
        ):
            patch = {
                "metadata": {"uid": pod.metadata.uid},
                "status": claim_statuses(pod, claims, classes=classes),
            }
            await self._pod_writer.patch(key, patch, subresource="status")
        for claim in claims.values() if pod.spec.node_name else ():
            await self._reserve(pod, self.claims.get(claim))
        return None

    async def _reserve(self, pod: core_v1.Pod, claim: resource_v1.ResourceClaim | None) -> None:
        """Reserve an allocated ResourceClaim for a pod that is already bound to a node.

        The claim is reserved only if that node can access the claim's devices.
        """
        meta = pod.metadata
        node = self.nodes.get(Key("", pod.spec.node_name))
        if (
            node is None
            or claim is None
            or claim.status.allocation is None
            or claim.metadata.deletion_timestamp
        ):
            return
        consumers = claim.status.reserved_for
        node_selector = claim.status.allocation.node_selector
        is_accessible = node_selector is None or matches_node_selector(
            node_selector, node.metadata.name, node.metadata.labels
        )
        if is_accessible and all(each.uid != meta.uid for each in consumers):
            consumer = resource_v1.ResourceClaimConsumerReference(
                resource="pods", name=meta.name, uid=meta.uid
            )
            status = replace(claim.status, reserved_for=(*consumers, consumer))
            await self._writer.update(replace(claim, status=status), subresource="status")

    async def _create(
        self, pod: core_v1.Pod, entry: str, *, template_name: str | None, classes: Mapping[str, str]
    ) -> str:
        """Create a ResourceClaim for a pod.

        If `template_name` is None, the claim is generated from the pod's extended resource limits.

        Returns:
            "" on success, or the reason why the claim cannot be created.
        """
        key = generated_claim(pod, entry)
        if template_name is None:
            template = extended_template(pod.spec, classes)
            annotations = {}
        elif found := self.templates.get(Key(key.namespace, template_name)):
            template = found.spec
            annotations = {"resource.kubernetes.io/pod-claim-name": entry}
        else:
            return f'resource claim template "{template_name}" not found'
        template_meta = template.metadata or meta_v1.ObjectMeta()
        meta = meta_v1.ObjectMeta(
            name=key.name,
            namespace=key.namespace,
            labels=template_meta.labels,
            annotations=template_meta.annotations | annotations,
            owner_references=(controller_reference(pod),),
        )
        try:
            await self._writer.create(
                resource_v1.ResourceClaim(
                    metadata=meta, spec=template.spec or resource_v1.ResourceClaimSpec()
                )
            )
        except (Forbidden, Invalid) as error:
            if is_namespace_terminating(error):
                raise
            return str(error)
        return ""


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that generates ResourceClaims for pods."""
    reconciler = PodClaimReconciler(context)
    controller = Controller("pod-resource-claims", reconciler)
    consumers = Index(
        reconciler.pods, lambda pod: pod_resource_claims(pod).values() if _may_need_claims(pod) else ()
    )
    controller.watch(reconciler.pods, lambda pod: [key_of(pod)] if _may_need_claims(pod) else [])
    controller.watch(reconciler.claims, lambda claim: [key_of(pod) for pod in consumers.of(key_of(claim))])
    controller.watch(
        reconciler.classes, lambda _class: [key_of(pod) for pod in reconciler.pods if _may_need_claims(pod)]
    )
    controller.wait_for(reconciler.templates)
    controller.wait_for(reconciler.nodes)
    return controller


def extended_names(spec: core_v1.PodSpec) -> set[str]:
    """Return the names of the extended resources that a pod requests."""
    containers = (*spec.init_containers, *spec.containers)
    return {name for each in containers if each.resources for name in each.resources.requests if "/" in name}


def driver_classes(
    pod: core_v1.Pod, classes: Iterable[resource_v1.DeviceClass], *, nodes: Sequence[core_v1.Node]
) -> dict[str, str]:
    """Map a pod's extended resources to their DeviceClasses.

    A resource is skipped if a device plugin provides it on a node that the pod can run on.
    """
    known = classes_by_resource(classes)
    return {
        name: known[name]
        for name in extended_names(pod.spec) & known.keys()
        if not any(
            node.status.allocatable.get(name, "0") != "0"
            and matches_node(pod.spec, node.metadata.name, node.metadata.labels)
            for node in nodes
        )
    }


def classes_by_resource(classes: Iterable[resource_v1.DeviceClass]) -> dict[str, str]:
    """Map extended resource names to DeviceClass names.

    If two DeviceClasses declare the same extended resource, the newer DeviceClass is used.
    """
    return {
        resource: each.metadata.name
        for each in sorted(classes, key=lambda each: each.metadata.creation_timestamp)
        for resource in (each.spec.extended_resource_name, CLASS_RESOURCE_PREFIX + each.metadata.name)
        if resource not in KIND_OF_RESOURCE
    }


def request_mappings(
    spec: core_v1.PodSpec, classes: Mapping[str, str]
) -> Iterator[core_v1.ContainerExtendedResourceRequest]:
    """Yield one entry for each extended resource that a container of the pod requests.

    The entry names the container, the resource and the matching request in the pod's ResourceClaim.
    """
    for number, container in enumerate((*spec.init_containers, *spec.containers)):
        requested = sorted(name for name in (*KIND_OF_RESOURCE, *classes) if _limit(container, name))
        for index, name in enumerate(requested):
            request = KIND_OF_RESOURCE.get(name, f"container-{number}-request-{index}")
            yield core_v1.ContainerExtendedResourceRequest(
                container_name=container.name, resource_name=name, request_name=request
            )


def extended_template(
    spec: core_v1.PodSpec, classes: Mapping[str, str]
) -> resource_v1.ResourceClaimTemplateSpec:
    """Return the ResourceClaim template that is equivalent to a pod's extended resource limits.

    For devices that edgekube detects itself, such as cameras, the template has one request for each kind of
    device. Every other extended resource limit gets its own request.
    """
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
    containers = {each.name: each for each in (*spec.init_containers, *spec.containers)}
    for mapping in request_mappings(spec, classes):
        if mapping.resource_name in classes:
            count = _limit(containers[mapping.container_name], mapping.resource_name)
            exactly = resource_v1.ExactDeviceRequest(
                device_class_name=classes[mapping.resource_name], count=count
            )
            requests.append(resource_v1.DeviceRequest(name=mapping.request_name, exactly=exactly))
    return resource_v1.ResourceClaimTemplateSpec(
        metadata=meta_v1.ObjectMeta(annotations={"resource.kubernetes.io/extended-resource-claim": "true"}),
        spec=resource_v1.ResourceClaimSpec(devices=resource_v1.DeviceClaim(requests=tuple(requests))),
    )


def _limit(container: core_v1.Container, resource: str) -> int:
    return quantity.value(container.resources.requests.get(resource, "0")) if container.resources else 0
