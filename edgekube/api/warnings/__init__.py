"""Generates API warnings for deprecated fields and for valid values that are probably mistakes.

The API server calls `created` or `updated` with the whole object and returns each message in a `Warning`
header. These two functions look up the warning rule for the object's kind. Each rule corresponds to the
warnings in Kubernetes' registry strategy for that kind. Read this module first, and then `pods`.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import chain

from edgekube.api.edge.volume_settings import annotation_mistakes
from edgekube.api.helpers.annotations import annotations_of
from edgekube.api.helpers.data_sources import SOURCE
from edgekube.api.resource import AnyResource
from edgekube.api.warnings import network, pods, storage_and_nodes
from edgekube.api.warnings.data_sources import dropped_source
from edgekube.lib.json_types import JsonObject

Rule = Callable[[JsonObject], Iterator[str]]

WARN_ON_CREATE_ONLY = frozenset({"Pod"})
"""The kinds that get warnings only on creation, because their updates do not come from people."""
_RULES: Mapping[tuple[str, str], Rule] = {
    ("", "Pod"): pods.pod,
    ("", "PodTemplate"): pods.template_at("template"),
    ("", "ReplicationController"): pods.named_template_at("spec", "template"),
    ("apps", "Deployment"): pods.named_template_at("spec", "template"),
    ("apps", "ReplicaSet"): pods.named_template_at("spec", "template"),
    ("apps", "DaemonSet"): pods.template_at("spec", "template"),
    ("apps", "StatefulSet"): storage_and_nodes.stateful_set,
    ("batch", "Job"): pods.named_template_at("spec", "template"),
    ("batch", "CronJob"): pods.named_template_at("spec", "jobTemplate", "spec", "template"),
    ("", "Service"): network.service,
    ("networking.k8s.io", "NetworkPolicy"): network.policy,
    ("networking.k8s.io", "Ingress"): network.ingress,
    ("discovery.k8s.io", "EndpointSlice"): network.endpoint_slice,
    ("", "PersistentVolume"): storage_and_nodes.volume,
    ("", "PersistentVolumeClaim"): storage_and_nodes.claim,
    ("", "ServiceAccount"): storage_and_nodes.account,
    ("", "Node"): storage_and_nodes.node,
    ("storage.k8s.io", "StorageClass"): storage_and_nodes.storage_class,
    ("node.k8s.io", "RuntimeClass"): storage_and_nodes.runtime_class,
}
DEPRECATED = {
    ("", "endpoints"): "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice",
    ("", "componentstatuses"): "v1 ComponentStatus is deprecated in v1.19+",
}
"""The warning that is returned for every request to a deprecated resource."""


def dropped(resource: AnyResource, tree: JsonObject, old: JsonObject) -> Iterator[str]:
    """Yield the warnings for fields that the registry is about to drop, which the other rules never see.

    Args:
        tree: The object as the client sent it.
        old: The stored object, or {} for a new object.
    """
    if (resource.group, resource.kind) == ("", "PersistentVolumeClaim") and SOURCE not in old.get("spec", {}):
        yield from dropped_source(tree.get("spec", {}), "spec")


def created(resource: AnyResource, tree: JsonObject) -> Iterator[str]:
    """Yield the warnings for a new object."""
    rule = _RULES.get((resource.group, resource.kind))
    return rule(tree) if rule is not None else iter(())


def updated(resource: AnyResource, tree: JsonObject, old: JsonObject) -> Iterator[str]:
    """Yield the warnings for an updated object.

    There are no warnings if only the metadata or the status changed, except for the annotations of a claim.

    Args:
        tree: The updated object.
        old: The stored object.
    """
    same = all(
        tree.get(name) == old.get(name) for name in chain(("spec",), tree.keys() - {"metadata", "status"})
    )
    if same and (resource.group, resource.kind) == ("", "PersistentVolumeClaim"):
        return annotation_mistakes(dict(annotations_of(tree).items() - annotations_of(old).items()))
    return iter(()) if same or resource.kind in WARN_ON_CREATE_ONLY else created(resource, tree)
