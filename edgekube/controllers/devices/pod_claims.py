"""Generates the ResourceClaims of a pod: from templates, and from limits such as `edgekube.io/camera: 1` (KEP-5004)."""

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from edgekube.api.edge.resource_claims import (
    EXTENDED,
    are_claims_generated,
    generated_claim,
    pod_resource_claims,
)
from edgekube.api.errors import Forbidden, Invalid
from edgekube.api.helpers.node_affinity import matches_node, matches_node_selector
from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.api.kinds.resource_v1 import DEVICE_CLASSES, RESOURCE_CLAIM_TEMPLATES, RESOURCE_CLAIMS
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1, resource_v1
from edgekube.control.index import Index
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.controller_refs import controller_reference
from edgekube.controllers.devices.extended_resources import (
    classes_by_resource,
    extended_names,
    extended_template,
    request_mappings,
)
from edgekube.controllers.pods import is_active

RETRY_SECONDS = 10.0
FAILED = "FailedResourceClaimCreation"


def claim_statuses(
    pod: core_v1.Pod, claims: Mapping[str, Key], *, classes: Mapping[str, str]
) -> dict[str, Any]:
    """Return the fields of a pod's status that name its generated claims."""
    status: dict[str, Any] = {
        "resourceClaimStatuses": [
            {"name": entry.name, "resourceClaimName": claims[entry.name].name}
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


def _is_concerned(pod: core_v1.Pod) -> bool:
    return bool(pod.spec.resource_claims or (not pod.spec.node_name and extended_names(pod.spec)))


class PodClaimReconciler:
    """Keys are pods. One that came past the scheduler can use only claims that somebody has allocated."""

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
        """Create the missing claims, then name them in the pod's status, which lets the scheduler begin."""
        pod = self.pods.get(key)
        if pod is None or not is_active(pod) or pod.status.phase == "Running":
            return None
        claims = pod_resource_claims(pod)
        classes = self._driver_classes(pod)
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

    def _driver_classes(self, pod: core_v1.Pod) -> dict[str, str]:
        """Return the classes of the pod's extended resources, but for those that a device plug-in offers where it may run."""
        known = classes_by_resource(self.classes)
        return {
            name: known[name]
            for name in extended_names(pod.spec) & known.keys()
            if not any(
                node.status.allocatable.get(name, "0") != "0"
                and matches_node(pod.spec, node.metadata.name, node.metadata.labels)
                for node in self.nodes
            )
        }

    async def _reserve(self, pod: core_v1.Pod, claim: resource_v1.ResourceClaim | None) -> None:
        meta = pod.metadata
        node = self.nodes.get(Key("", pod.spec.node_name))
        if (
            node is None
            or claim is None
            or claim.status.allocation is None
            or claim.metadata.deletion_timestamp
        ):
            return
        users = claim.status.reserved_for
        place = claim.status.allocation.node_selector
        reached = place is None or matches_node_selector(place, node.metadata.name, node.metadata.labels)
        if reached and all(each.uid != meta.uid for each in users):
            user = resource_v1.ResourceClaimConsumerReference(resource="pods", name=meta.name, uid=meta.uid)
            status = replace(claim.status, reserved_for=(*users, user))
            await self._writer.update(replace(claim, status=status), subresource="status")

    async def _create(
        self, pod: core_v1.Pod, entry: str, *, template_name: str | None, classes: Mapping[str, str]
    ) -> str:
        """Create a claim from a template (None: from the pod's limits); return why that fails, else ""."""
        key = generated_claim(pod, entry)
        if template_name is None:
            template = extended_template(pod.spec, classes)
            notes = {}
        elif found := self.templates.get(Key(key.namespace, template_name)):
            template = found.spec
            notes = {"resource.kubernetes.io/pod-claim-name": entry}
        else:
            return f'resource claim template "{template_name}" not found'
        given = template.metadata or meta_v1.ObjectMeta()
        meta = meta_v1.ObjectMeta(
            name=key.name,
            namespace=key.namespace,
            labels=given.labels,
            annotations=given.annotations | notes,
            owner_references=(controller_reference(pod),),
        )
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
    users = Index(logic.pods, lambda pod: pod_resource_claims(pod).values() if _is_concerned(pod) else ())
    controller.watch(logic.pods, lambda pod: [key_of(pod)] if _is_concerned(pod) else [])
    controller.watch(logic.claims, lambda claim: [key_of(pod) for pod in users.of(key_of(claim))])
    controller.watch(logic.classes, lambda _class: [key_of(pod) for pod in logic.pods if _is_concerned(pod)])
    controller.wait_for(logic.templates)
    controller.wait_for(logic.nodes)
    return controller
