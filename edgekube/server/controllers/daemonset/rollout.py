"""Describes a DaemonSet for `controllers.rollouts`. The functions in this module do no I/O."""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from edgekube.api.intstr import scaled
from edgekube.api.types import apps_v1, core_v1
from edgekube.server.controllers.controller_revisions import REVISION_LABEL, RevisionTemplates
from edgekube.server.controllers.daemonset.daemon_pods import new_pod, node_fit, target_node
from edgekube.server.controllers.daemonset.plan import ON_DELETE
from edgekube.server.controllers.revisioned_workloads import has_outdated_pod
from edgekube.server.controllers.rollouts.workload import Workload, policy_name


def at_revision(owner: apps_v1.DaemonSet, templates: RevisionTemplates, revision: str) -> apps_v1.DaemonSet:
    """Return a DaemonSet as it was when one of its revisions was current."""
    if revision == templates.current:
        return owner
    # The deprecated generation label would mark a pod of an older revision as current.
    meta = replace(owner.metadata, annotations={})
    return replace(owner, metadata=meta, spec=replace(owner.spec, template=templates.template(revision)))


def describe(
    owner: apps_v1.DaemonSet,
    pods: Sequence[core_v1.Pod],
    *,
    templates: RevisionTemplates,
    nodes: Iterable[core_v1.Node],
    returning: Iterable[str] = (),
) -> Workload:
    """Describe a DaemonSet and its pods for a rollout.

    The nodes in `returning` count as occupied, because a rollback is recreating their pods.
    """
    if not (policy_name(owner) or has_outdated_pod(pods, templates)):
        # Only an update needs the nodes, and checking all of them is expensive.
        nodes = ()
    occupied = {*map(target_node, pods), *returning}
    fits = [(node.metadata.name, node_fit(owner, node)) for node in nodes]
    daemon_nodes = frozenset(
        name for name, fit in fits if fit.should_run or (fit.may_stay and name in occupied)
    )
    strategy = owner.spec.update_strategy or apps_v1.DaemonSetUpdateStrategy()
    rolling = strategy.rolling_update or apps_v1.RollingUpdateDaemonSet()
    surge = scaled(rolling.max_surge or 0, len(daemon_nodes), round_up=True)
    unavailable = scaled(rolling.max_unavailable or 0, len(daemon_nodes), round_up=True)
    return Workload(
        owner=owner,
        generation=owner.metadata.generation or 0,
        revision=templates.current,
        revisions=templates.numbers,
        pods=pods,
        revision_of=lambda pod: pod.metadata.labels.get(REVISION_LABEL, ""),
        template_of=templates.template,
        new_pod=lambda revision, node: new_pod(at_revision(owner, templates, revision), node, revision),
        max_unavailable=max(1, surge, unavailable),
        surges=surge > 0,
        daemon_nodes=daemon_nodes,
        tainted_nodes=frozenset(name for name, fit in fits if fit.is_selected) - daemon_nodes,
        suspension="The DaemonSet's update strategy is OnDelete." if strategy.type == ON_DELETE else "",
    )
