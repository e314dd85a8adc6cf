"""The admission plugins that warn about changes that a RolloutPolicy does not protect."""

import msgspec

from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION, writes_to_claim, writes_to_host
from edgekube.api.edge.stamp import Contents, contents_of, record_of, scope_of
from edgekube.api.helpers.node_labels import ZONE
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS, StagedRollout
from edgekube.api.types import core_v1
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.lib.json_types import JsonObject

WORKLOADS = frozenset({"daemonsets.apps", "deployments.apps", "statefulsets.apps"})


class StagedWorkloadWarning:
    """Adds a warning if a workload loses its policy or its stamp, or changes while it has no replicas."""

    verbs = frozenset({"update"})
    resources = WORKLOADS

    async def validate(self, attributes: Attributes) -> None:
        """Compare the workload with its previous version."""
        old = attributes.old
        if old is None or not policy_of(old):
            return
        if not policy_of(attributes.obj):
            attributes.warnings.append(
                "without a RolloutPolicy, all nodes get the current template, configuration and pushed "
                "images without waves, even if those were rolled back"
            )
            if any(value and scope_of(entry) for entry, value in _contents(old).items()):
                attributes.warnings.append(
                    "the overrides for sites and nodes no longer apply, so all pods get the shared values. "
                    f"To keep the overrides, restore the annotation {POLICY_ANNOTATION}={policy_of(old)}"
                )
        elif _contents(old) and not _contents(attributes.obj):
            attributes.warnings.append(
                "this template records no configuration and no pushed images, so it may get the newest ones. "
                "To restore those of an earlier revision, use `edgekube rollout undo`"
            )
        is_stopped = old["spec"].get("replicas") == 0
        if is_stopped and policy_of(attributes.obj) and template_of(old) != template_of(attributes.obj):
            attributes.warnings.append(_next_start(attributes.obj))


class SiteChangeWarning:
    """Adds a warning if a node joins or leaves a site that has overrides.

    A trial is impossible, because the node would have to keep the Secrets of the site that it has left.
    """

    verbs = frozenset({"update"})
    resources = frozenset({"nodes"})

    def __init__(self, objects: ObjectReader) -> None:
        self._objects = objects

    async def validate(self, attributes: Attributes) -> None:
        """Search the rollouts for overrides. The user may lack the permission to read their names."""
        old, new = (
            (node["metadata"].get("labels") or {}).get(ZONE, "")
            for node in (attributes.old or attributes.obj, attributes.obj)
        )
        if old == new:
            return
        scopes = {f"/site/{old}", f"/site/{new}"}
        async for tree in self._objects.iterate(STAGED_ROLLOUTS, ""):
            # Unlike a stamp, the record also lists the overrides of a site that has no pod yet.
            seen = record_of(msgspec.convert(tree, StagedRollout)).seen or {}
            if not scopes.isdisjoint(map(scope_of, seen)):
                attributes.warnings.append(
                    f"pods on node {attributes.name} that have settings per site restart with those of the "
                    "new site, without waves or a rollback. Check them with `edgekube status`"
                )
                return


def _next_start(workload: JsonObject) -> str:
    spec = template_of(workload).spec
    if workload["spec"].get("volumeClaimTemplates") or writes_to_claim(spec) or writes_to_host(spec):
        return (
            "the workload has no pods, so all new pods start with this template, without waves. "
            "To test it, scale to one replica first"
        )
    return (
        "the workload has no pods to test this template. Several new pods start with the last revision that "
        "worked, and are updated in waves. To skip that, run `edgekube rollout promote` before you scale up"
    )


def template_of(workload: JsonObject) -> core_v1.PodTemplateSpec:
    """Return the pod template of a workload."""
    return msgspec.convert(workload["spec"]["template"], core_v1.PodTemplateSpec)


def policy_of(workload: JsonObject) -> str:
    """Return the name of a workload's RolloutPolicy, or "" if it names none."""
    return str((workload["metadata"].get("annotations") or {}).get(POLICY_ANNOTATION, ""))


def _contents(workload: JsonObject) -> Contents:
    return contents_of(template_of(workload))
