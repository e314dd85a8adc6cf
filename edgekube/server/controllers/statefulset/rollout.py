"""Describes a StatefulSet for `controllers.rollouts`. The functions in this module do no I/O."""

from collections.abc import Sequence

from edgekube.api.types import apps_v1, core_v1
from edgekube.server.controllers.controller_revisions import RevisionTemplates
from edgekube.server.controllers.pods import desired_replicas, is_active
from edgekube.server.controllers.rollouts.reconciler import Directions
from edgekube.server.controllers.rollouts.workload import Workload
from edgekube.server.controllers.statefulset.plan import ON_DELETE, max_unavailable, partition, revision_of
from edgekube.server.controllers.statefulset.pods import new_pod, ordinal_of, pod_name, start_ordinal


def updated_ordinals(owner: apps_v1.StatefulSet) -> range:
    """Return the ordinals that a rollout updates, which are those from the partition on."""
    first = start_ordinal(owner)
    return range(first + partition(owner), first + desired_replicas(owner))


def describe(
    owner: apps_v1.StatefulSet, pods: Sequence[core_v1.Pod], *, templates: RevisionTemplates
) -> Workload:
    """Describe a StatefulSet, and the pods that its partition allows to be updated, for a rollout."""
    ordinals = updated_ordinals(owner)
    updated = [pod for pod in pods if ordinal_of(owner, pod) in ordinals]
    strategy = owner.spec.update_strategy
    is_manual = strategy is not None and strategy.type == ON_DELETE
    has_excluded_pods = len(ordinals) < desired_replicas(owner)
    suspension = "The StatefulSet's update strategy is OnDelete." if is_manual else ""
    if has_excluded_pods and not ordinals:
        suspension = "The StatefulSet's partition excludes all of its pods."
    return Workload(
        owner=owner,
        generation=owner.metadata.generation or 0,
        revision=templates.current,
        revisions=templates.numbers,
        pods=updated,
        # The label of a StatefulSet's pod holds the name of a ControllerRevision, which ends with the hash.
        revision_of=lambda pod: revision_of(pod).rpartition("-")[2],
        template_of=templates.template,
        new_pod=lambda revision, _node: new_pod(
            owner, ordinals.start, templates.name(revision), templates.template(revision)
        ),
        max_unavailable=max_unavailable(owner),
        missing=len(ordinals) - sum(map(is_active, updated)),
        has_excluded_pods=has_excluded_pods,
        suspension=suspension,
    )


def staged_pod(
    owner: apps_v1.StatefulSet, ordinal: int, *, templates: RevisionTemplates, directions: Directions
) -> core_v1.Pod:
    """Build a missing pod during a staged rollout. It gets the revision of its data or of its last node."""
    return directions.replacement(
        pod_name(owner, ordinal),
        lambda revision: new_pod(owner, ordinal, templates.name(revision), templates.template(revision)),
    )
