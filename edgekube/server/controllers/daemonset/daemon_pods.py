"""Decides which nodes a DaemonSet runs on, and builds the pod for each node."""

from typing import NamedTuple

import msgspec

from edgekube.api.helpers import taints
from edgekube.api.helpers.node_affinity import matches_node
from edgekube.api.names import with_suffix
from edgekube.api.types import apps_v1, core_v1, meta_v1
from edgekube.server.controllers.controller_refs import controller_reference
from edgekube.server.controllers.controller_revisions import REVISION_LABEL

GENERATION = "pod-template-generation"
NODE_NAME = "metadata.name"
_TOLERATED_TAINTS = (
    (taints.NOT_READY, taints.NO_EXECUTE),
    (taints.UNREACHABLE, taints.NO_EXECUTE),
    ("node.kubernetes.io/disk-pressure", taints.NO_SCHEDULE),
    ("node.kubernetes.io/memory-pressure", taints.NO_SCHEDULE),
    ("node.kubernetes.io/pid-pressure", taints.NO_SCHEDULE),
    (taints.UNSCHEDULABLE, taints.NO_SCHEDULE),
)
_HOST_NETWORK_TOLERATED_TAINTS = (("node.kubernetes.io/network-unavailable", taints.NO_SCHEDULE),)


class NodeFit(NamedTuple):
    """Whether a DaemonSet should start a pod on a node, and whether a running pod can stay there."""

    should_run: bool
    may_stay: bool
    is_selected: bool = True
    """Whether the pod belongs on the node if its taints are ignored."""


def node_fit(owner: apps_v1.DaemonSet, node: core_v1.Node) -> NodeFit:
    """Decide whether a DaemonSet's pod belongs on a node (NodeShouldRunDaemonPod in Kubernetes)."""
    spec = owner.spec.template.spec
    if spec.node_name and spec.node_name != node.metadata.name:
        return NodeFit(should_run=False, may_stay=False, is_selected=False)
    if not matches_node(spec, node.metadata.name, node.metadata.labels):
        return NodeFit(should_run=False, may_stay=False, is_selected=False)
    node_taints = node.spec.taints if node.spec else ()
    if not node_taints:
        return NodeFit(should_run=True, may_stay=True)
    tolerations = daemon_tolerations(spec)
    if taints.find_untolerated_taint(node_taints, tolerations, (taints.NO_EXECUTE,)) is not None:
        return NodeFit(should_run=False, may_stay=False)
    return NodeFit(
        should_run=taints.find_untolerated_taint(node_taints, tolerations, (taints.NO_SCHEDULE,)) is None,
        may_stay=True,
    )


def daemon_tolerations(spec: core_v1.PodSpec) -> tuple[core_v1.Toleration, ...]:
    """Return a pod's own tolerations plus those that every DaemonSet pod gets."""
    tolerated = (*_TOLERATED_TAINTS, *(_HOST_NETWORK_TOLERATED_TAINTS if spec.host_network else ()))
    added = (core_v1.Toleration(key=key, operator="Exists", effect=effect) for key, effect in tolerated)
    return (*spec.tolerations, *(toleration for toleration in added if toleration not in spec.tolerations))


def new_pod(owner: apps_v1.DaemonSet, node: str, revision_hash: str) -> core_v1.Pod:
    """Build a DaemonSet's pod for one node.

    Args:
        owner: The DaemonSet.
        node: The name of the node, which the pod is pinned to by node affinity.
        revision_hash: The hash of the DaemonSet's current ControllerRevision.
    """
    template = owner.spec.template
    meta = template.metadata or meta_v1.ObjectMeta()
    # The generation label is the deprecated predecessor of the revision hash. Old clients still use it.
    generation = owner.metadata.annotations.get("deprecated.daemonset.template.generation", "")
    revision_labels = {REVISION_LABEL: revision_hash, **({GENERATION: generation} if generation else {})}
    spec = msgspec.structs.replace(
        template.spec,
        affinity=pin_to_node(template.spec.affinity, node),
        tolerations=daemon_tolerations(template.spec),
    )
    return core_v1.Pod(
        metadata=meta_v1.ObjectMeta(
            generate_name=with_suffix(owner.metadata.name, "-"),
            namespace=owner.metadata.namespace,
            labels={**meta.labels, **revision_labels},
            annotations=meta.annotations,
            finalizers=meta.finalizers,
            owner_references=(controller_reference(owner),),
        ),
        spec=spec,
    )


def target_node(pod: core_v1.Pod) -> str:
    """Return the name of the node that a DaemonSet pod runs on or is pinned to, or "" for none."""
    if pod.spec.node_name:
        return pod.spec.node_name
    affinity = pod.spec.affinity.node_affinity if pod.spec.affinity else None
    required = affinity.required_during_scheduling_ignored_during_execution if affinity else None
    for term in required.node_selector_terms if required else ():
        for requirement in term.match_fields:
            if requirement.key == NODE_NAME and requirement.operator == "In" and len(requirement.values) == 1:
                return requirement.values[0]
    return ""


def pin_to_node(affinity: core_v1.Affinity | None, node: str) -> core_v1.Affinity:
    """Return a copy of a pod's affinity that requires the node with the given name.

    Any existing required `nodeSelectorTerms` are replaced.
    """
    requirement = core_v1.NodeSelectorRequirement(key=NODE_NAME, operator="In", values=(node,))
    selector = core_v1.NodeSelector(
        node_selector_terms=(core_v1.NodeSelectorTerm(match_fields=(requirement,)),)
    )
    base = affinity or core_v1.Affinity()
    nodes = base.node_affinity or core_v1.NodeAffinity()
    pinned = msgspec.structs.replace(nodes, required_during_scheduling_ignored_during_execution=selector)
    return msgspec.structs.replace(base, node_affinity=pinned)
