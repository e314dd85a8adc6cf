"""The admission plugin that warns when a change discards what a RolloutPolicy has kept for a workload."""

import msgspec

from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION
from edgekube.api.edge.stamp import Contents, contents_of, scope_of
from edgekube.api.types import core_v1
from edgekube.apiserver.base.admission import Attributes
from edgekube.lib.json_types import JsonObject


class StagedWorkloadWarning:
    """Adds a warning if a workload loses its policy or its stamp. It never rejects the change."""

    verbs = frozenset({"update"})
    resources = frozenset({"daemonsets.apps", "deployments.apps", "statefulsets.apps"})

    async def validate(self, attributes: Attributes) -> None:
        """Compare the workload with its previous version."""
        old = attributes.old
        if old is None or not _policy(old):
            return
        if not _policy(attributes.obj):
            attributes.warnings.append(
                "without a RolloutPolicy, all nodes get the current template, configuration and pushed "
                "images without waves, even if those were rolled back"
            )
            if any(value and scope_of(entry) for entry, value in _contents(old).items()):
                attributes.warnings.append(
                    "the overrides for sites and nodes no longer apply, so all pods get the shared values. "
                    f"To keep the overrides, restore the annotation {POLICY_ANNOTATION}={_policy(old)}"
                )
        elif _contents(old) and not _contents(attributes.obj):
            attributes.warnings.append(
                "this template records no configuration and no pushed images, so it may get the newest ones. "
                "To restore those of an earlier revision, use `edgekube rollout undo`"
            )


def _policy(workload: JsonObject) -> str:
    return str((workload["metadata"].get("annotations") or {}).get(POLICY_ANNOTATION, ""))


def _contents(workload: JsonObject) -> Contents:
    return contents_of(msgspec.convert(workload["spec"]["template"], core_v1.PodTemplateSpec))
