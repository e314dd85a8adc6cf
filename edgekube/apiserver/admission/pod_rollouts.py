"""Keeps users from writing the pod annotations with which the server updates pods.

The annotations name images and pull Secrets, but other admission plugins, policies and webhooks check only a
pod's spec. A user could otherwise make a node pull a forbidden image, send it any Secret of the namespace, or
make a controller write an image into the spec with the controller's own rights. A download pod is exempt
from quotas, so a user must neither create one nor turn one into a pod that runs or reserves resources.
"""

from edgekube.api.edge.pod_config import SERVER_ONLY
from edgekube.api.edge.pod_rollouts import ANNOTATIONS, DOWNLOADS_FOR_ANNOTATION, REPLACES_ANNOTATION
from edgekube.api.kinds.edgekube_rollouts_v1 import STAGED_ROLLOUTS
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.lib.json_types import JsonObject


class PodUpdateAnnotations:
    """Requires the permission of a rollout controller to add or change an update annotation."""

    verbs = frozenset({"create", "update"})
    resources = frozenset({"pods"})
    handles_subresources = True

    def __init__(self, authorization: AuthorizerChain) -> None:
        self._authorization = authorization

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden if the write sets an update annotation that its user may not set."""
        if attributes.deleted or attributes.subresource == "eviction":
            return
        new = _annotations(attributes.obj)
        old = _annotations(attributes.old or {})
        is_changed = new.get(DOWNLOADS_FOR_ANNOTATION) != old.get(DOWNLOADS_FOR_ANNOTATION)
        if is_changed and not self._controls_rollouts(attributes):
            raise attributes.forbid(
                f"metadata.annotations[{DOWNLOADS_FOR_ANNOTATION}]: only the server sets or removes this "
                "annotation, during an update. Leave it unchanged"
            )
        if DOWNLOADS_FOR_ANNOTATION in old and attributes.subresource == "resize":
            raise attributes.forbid(
                f"a pod with the annotation {DOWNLOADS_FOR_ANNOTATION} runs nothing, so it cannot be resized"
            )
        for name in (*ANNOTATIONS, *SERVER_ONLY):
            if name not in new or new[name] == old.get(name):
                continue
            # Controllers copy the annotations of a user's template, so their rights prove nothing here.
            is_copied = attributes.verb == "create" and name not in {REPLACES_ANNOTATION, *SERVER_ONLY}
            if is_copied or not self._controls_rollouts(attributes):
                raise attributes.forbid(
                    f"metadata.annotations[{name}]: only the server sets this annotation, during an update. "
                    "Remove it from the pod or its template"
                )

    def _controls_rollouts(self, attributes: Attributes) -> bool:
        # The permission must be cluster-wide, because a tenant may have all permissions in its namespace.
        access = AccessRequest(
            verb="update", group=STAGED_ROLLOUTS.group, plural=STAGED_ROLLOUTS.plural, subresource="status"
        )
        return self._authorization.allows(attributes.user, access)


def _annotations(obj: JsonObject) -> JsonObject:
    return (obj.get("metadata") or {}).get("annotations") or {}
