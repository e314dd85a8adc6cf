"""Reserves changes to the machines for administrators, and logs each of them.

The carrier runs as root on every node. Without this plugin, a role for the images, Secrets or rollouts of all
namespaces would be enough to control it. See `edgekube.api.edge.host_changes`.
"""

import logging
from functools import partial

from edgekube.api.edge.host_changes import ANNOTATION, NAME, NAMESPACE
from edgekube.api.kinds.apps_v1 import CONTROLLER_REVISIONS, DAEMON_SETS
from edgekube.api.kinds.core_v1 import PODS, SECRETS
from edgekube.api.kinds.edgekube_rollouts_v1 import ROLLOUT_POLICIES, STAGED_ROLLOUTS
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.apiserver.base.user import CONTROLLER_MANAGER
from edgekube.lib.json_types import JsonObject

log = logging.getLogger(__name__)

_CONTROLS = (DAEMON_SETS, ROLLOUT_POLICIES, STAGED_ROLLOUTS)
_INPUTS = (CONTROLLER_REVISIONS, PODS, PUSHED_IMAGES, SECRETS)
_LOGGED_CHARACTERS = 1000


class HostChangeAccess:
    """Requires all permissions in the cluster to write an object that decides what the carrier does."""

    verbs = frozenset({"create", "update", "delete", "connect"})
    resources = frozenset(each.group_resource for each in (*_CONTROLS, *_INPUTS))
    handles_subresources = True

    def __init__(self, authorization: AuthorizerChain) -> None:
        self._authorization = authorization

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden if the write concerns the carrier, and its user is not an administrator."""
        if attributes.target.namespace != NAMESPACE or attributes.deleted or _is_pod_lifecycle(attributes):
            return
        versions = (attributes.obj, attributes.old or {})
        if not (NAME in attributes.name or any(map(_refers_to_carrier, versions))):
            return
        if not self._authorization.allows(attributes.user, AccessRequest(verb="*", group="*", plural="*")):
            raise attributes.forbid("only an administrator of the whole cluster can change its machines")
        if attributes.target.resource in _CONTROLS and attributes.user.name != CONTROLLER_MANAGER:
            attributes.on_success.append(partial(_log_write, attributes))


def _is_pod_lifecycle(attributes: Attributes) -> bool:
    """Return whether a write only reports on a pod or removes it, as a node or a drain does."""
    return attributes.target.resource == PODS and (
        attributes.verb == "delete" or attributes.subresource in {"status", "eviction"}
    )


def _refers_to_carrier(obj: JsonObject) -> bool:
    """Return whether an object is the carrier's image, overrides its Secret, or could be adopted by it."""
    if NAME in obj.get("spec", {}).get("image", ""):
        return True
    meta = obj.get("metadata") or {}
    labels = meta.get("labels") or {}
    annotations = meta.get("annotations") or {}
    owners = (each.get("name") for each in meta.get("ownerReferences") or ())
    return ANNOTATION in annotations or NAME in {*labels.values(), *annotations.values(), *owners}


def _log_write(attributes: Attributes) -> None:
    """Write to the ordinary log, because the audit log is off by default. The newest change comes last."""
    spec = attributes.obj.get("spec", {})
    content = spec.get("template", {}).get("metadata", {}).get("annotations", {}).get(ANNOTATION, spec)
    log.info(
        "host changes: user %r has %sd the %s: %r",
        attributes.user.name,
        attributes.verb,
        attributes.target.resource.kind,
        str(content)[-_LOGGED_CHARACTERS:],
    )
