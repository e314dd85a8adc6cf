"""Daemon pods: which nodes a DaemonSet runs on, and the pod for a node."""

from typing import NamedTuple

import msgspec

from edgekube.api.helpers import taints
from edgekube.api.helpers.node_affinity import matches_node
from edgekube.api.types import apps_v1, core_v1, meta_v1
from edgekube.controllers.controller_refs import controller_reference
from edgekube.controllers.controller_revisions import REVISION_LABEL

GENERATION = "pod-template-generation"
NODE_NAME = "metadata.name"
_ALWAYS = (
    (taints.NOT_READY, taints.NO_EXECUTE),
    (taints.UNREACHABLE, taints.NO_EXECUTE),
    ("node.kubernetes.io/disk-pressure", taints.NO_SCHEDULE),
    ("node.kubernetes.io/memory-pressure", taints.NO_SCHEDULE),
    ("node.kubernetes.io/pid-pressure", taints.NO_SCHEDULE),
    (taints.UNSCHEDULABLE, taints.NO_SCHEDULE),
)
_ON_HOST_NETWORK = (("node.kubernetes.io/network-unavailable", taints.NO_SCHEDULE),)


class NodeFit(NamedTuple):
    """Whether a new pod should run on a node, and whether a running one may stay."""

    should_run: bool
    may_stay: bool


def node_fit(owner: apps_v1.DaemonSet, node: core_v1.Node) -> NodeFit:
    """Decide whether daemon pods run on a node (NodeShouldRunDaemonPod)."""
    spec = owner.spec.template.spec
    if spec.node_name and spec.node_name != node.metadata.name:
        return NodeFit(should_run=False, may_stay=False)
    if not matches_node(spec, node.metadata.name, node.metadata.labels):
        return NodeFit(should_run=False, may_stay=False)
    tolerations = daemon_tolerations(spec)
    found = node.spec.taints if node.spec else ()
    if taints.find_untolerated_taint(found, tolerations, (taints.NO_EXECUTE,)) is not None:
        return NodeFit(should_run=False, may_stay=False)
    return NodeFit(
        should_run=taints.find_untolerated_taint(found, tolerations, (taints.NO_SCHEDULE,)) is None,
        may_stay=True,
    )


def daemon_tolerations(spec: core_v1.PodSpec) -> tuple[core_v1.Toleration, ...]:
    """Return the pod's tolerations and those added to all daemon pods."""
    wanted = (*_ALWAYS, *(_ON_HOST_NETWORK if spec.host_network else ()))
    added = (core_v1.Toleration(key=key, operator="Exists", effect=effect) for key, effect in wanted)
    return (*spec.tolerations, *(one for one in added if one not in spec.tolerations))


def new_pod(owner: apps_v1.DaemonSet, node: str, label: str) -> core_v1.Pod:
    """Return the pod for a node; `label` is the hash of its revision."""
    template = owner.spec.template
    meta = template.metadata or meta_v1.ObjectMeta()
    # Deprecated predecessor of the revision hash, kept for old clients.
    generation = owner.metadata.annotations.get("deprecated.daemonset.template.generation", "")
    marks = {REVISION_LABEL: label, **({GENERATION: generation} if generation else {})}
    spec = msgspec.structs.replace(
        template.spec,
        affinity=_pinned(template.spec.affinity, node),
        tolerations=daemon_tolerations(template.spec),
    )
    return core_v1.Pod(
        metadata=meta_v1.ObjectMeta(
            generate_name=f"{owner.metadata.name}-",
            namespace=owner.metadata.namespace,
            labels={**meta.labels, **marks},
            annotations=meta.annotations,
            finalizers=meta.finalizers,
            owner_references=(controller_reference(owner),),
        ),
        spec=spec,
    )


def target_node(pod: core_v1.Pod) -> str:
    """Return the node a daemon pod runs on or is pinned to by affinity; "" for none."""
    if pod.spec.node_name:
        return pod.spec.node_name
    affinity = pod.spec.affinity.node_affinity if pod.spec.affinity else None
    required = affinity.required_during_scheduling_ignored_during_execution if affinity else None
    for term in required.node_selector_terms if required else ():
        for want in term.match_fields:
            if want.key == NODE_NAME and want.operator == "In" and len(want.values) == 1:
                return want.values[0]
    return ""


def _pinned(affinity: core_v1.Affinity | None, node: str) -> core_v1.Affinity:
    """Return the affinity with the required node terms replaced by the node's name."""
    want = core_v1.NodeSelectorRequirement(key=NODE_NAME, operator="In", values=(node,))
    selector = core_v1.NodeSelector(node_selector_terms=(core_v1.NodeSelectorTerm(match_fields=(want,)),))
    whole = affinity or core_v1.Affinity()
    nodes = whole.node_affinity or core_v1.NodeAffinity()
    pinned = msgspec.structs.replace(nodes, required_during_scheduling_ignored_during_execution=selector)
    return msgspec.structs.replace(whole, node_affinity=pinned)
