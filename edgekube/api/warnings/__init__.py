"""
API warnings: deprecated fields, and values that are valid but most likely mistakes.

Each function yields texts for the `Warning` header; whole objects by kind, as strategies have them there.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import chain

from edgekube.api.resource import AnyResource
from edgekube.api.warnings import network, pods, storage_and_nodes
from edgekube.lib.json_types import JsonObject

Rule = Callable[[JsonObject], Iterator[str]]

ONCE = frozenset({"Pod"})
"""Kinds that only their creation is warned of: updates are not by people."""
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
"""What requests for a resource are answered with, whatever they ask."""


def created(row: AnyResource, tree: JsonObject) -> Iterator[str]:
    """Yield the warnings of a new object."""
    rule = _RULES.get((row.group, row.kind))
    return rule(tree) if rule is not None else iter(())


def updated(row: AnyResource, tree: JsonObject, old: JsonObject) -> Iterator[str]:
    """Yield the warnings of a changed object; none when its spec is unchanged."""
    same = all(
        tree.get(name) == old.get(name) for name in chain(("spec",), tree.keys() - {"metadata", "status"})
    )
    return iter(()) if same or row.kind in ONCE else created(row, tree)
