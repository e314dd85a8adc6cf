"""The admission plugin that warns when an undo restores the name of an image, but not its content."""

import msgspec

from edgekube.api.edge.pushed_images import PushedImage, pod_spec_images, pushed_image_name
from edgekube.api.kinds.apps_v1 import CONTROLLER_REVISIONS, REPLICA_SETS
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.apiserver.admission.staged_workloads import WORKLOADS, policy_of, template_of
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.lib.json_types import JsonObject


class UndoneImageWarning:
    """Adds a warning if a workload without a policy returns to a revision whose tag may have moved."""

    verbs = frozenset({"update"})
    resources = WORKLOADS

    def __init__(self, objects: ObjectReader) -> None:
        self._objects = objects

    async def validate(self, attributes: Attributes) -> None:
        """Compare the new template with the workload's history. It never rejects the change."""
        workload = attributes.obj
        if attributes.old is None or policy_of(workload):
            return
        new = template_of(workload)
        old = template_of(attributes.old)
        if _identity(new) == _identity(old) or not (created_at := await self._first_use(workload)):
            return
        always_pulled = {each.image for each in new.spec.containers if each.image_pull_policy == "Always"}
        for image in sorted(filter(pushed_image_name, pod_spec_images(new.spec))):
            key = Key(workload["metadata"]["namespace"], pushed_image_name(image))
            if tree := await self._objects.find(PUSHED_IMAGES, key):
                push = msgspec.convert(tree, PushedImage).spec
                may_have_moved = bool(push.previous_digests) and push.pushed_at >= created_at
            else:
                # The usual purpose of a mere restart is to pull a tag that has moved in its registry.
                may_have_moved = image in always_pulled and new.spec == old.spec
            if may_have_moved:
                attributes.warnings.append(
                    f"the pods get the newest image named {image}, because only a workload with a "
                    "RolloutPolicy records its images. To restore an earlier image, push it again"
                )

    async def _first_use(self, workload: JsonObject) -> str:
        """Return the creation time of the revision with a workload's template, or "" if there is none."""
        meta = workload["metadata"]
        resource = REPLICA_SETS if workload["kind"] == "Deployment" else CONTROLLER_REVISIONS
        wanted = _identity(template_of(workload))
        async for revision in self._objects.iterate(resource, meta["namespace"]):
            owners = {each["uid"] for each in revision["metadata"].get("ownerReferences") or ()}
            try:
                if meta["uid"] in owners and _identity(template_of(revision.get("data", revision))) == wanted:
                    return str(revision["metadata"]["creationTimestamp"])
            except (KeyError, TypeError, msgspec.ValidationError):
                # The data of a ControllerRevision can have any shape.
                continue
        return ""


def _identity(template: core_v1.PodTemplateSpec) -> object:
    """Leave out the labels, because a ReplicaSet adds its hash to them."""
    return template.spec, template.metadata.annotations if template.metadata else {}
