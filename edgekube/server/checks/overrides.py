"""Finds overrides for sites and nodes that have no effect. The functions in this module do no I/O."""

from collections.abc import Iterator

from edgekube.api.edge.pod_config import ConfigObject
from edgekube.api.edge.stamp import scope_of, source_of
from edgekube.api.kinds.apps_v1 import DAEMON_SETS
from edgekube.lib.problems import Problem
from edgekube.server.checks.cluster import Cluster
from edgekube.server.controllers.rollouts.contents.originals import (
    OVERRIDES_ANNOTATION,
    SCOPE_ANNOTATIONS,
    copied_uses,
    override_entry,
)
from edgekube.server.controllers.rollouts.workload import policy_name

_ANNOTATIONS = frozenset({OVERRIDES_ANNOTATION, *SCOPE_ANNOTATIONS.values()})


def check_override(obj: ConfigObject, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a ConfigMap or Secret is meant to be an override, but no pod can get its values."""
    if not _ANNOTATIONS.isdisjoint(obj.metadata.annotations) and (message := _mistake(obj, cluster)):
        yield Problem(reason="OverrideUnused", message=message)


def _mistake(obj: ConfigObject, cluster: Cluster) -> str:
    namespace = obj.metadata.namespace
    if not (entry := override_entry(obj)):
        scopes = " or ".join(SCOPE_ANNOTATIONS.values())
        return f"It needs the annotation {OVERRIDES_ANNOTATION} with a name, and either {scopes}."
    users = [
        owner
        for owner in cluster.within(DAEMON_SETS, namespace)
        if any(use.source == source_of(entry) for use in copied_uses(namespace, owner.spec.template.spec))
    ]
    if not users:
        return f"No DaemonSet uses {source_of(entry).replace('/', ' ')}."
    if not any(map(policy_name, users)):
        return f"DaemonSet {users[0].metadata.name} names no RolloutPolicy."
    if not cluster.nodes_in(scope_of(entry)):
        return f"The cluster has no{scope_of(entry).replace('/', ' ')}."
    used = cluster.originals.find(namespace, entry) or obj
    return "" if used is obj else f"{used.kind} {used.metadata.name} is older, and is used instead."
