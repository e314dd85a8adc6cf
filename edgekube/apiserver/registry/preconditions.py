"""Checks that the name, namespace, UID and resourceVersion in a write match the stored object."""

from edgekube.api.errors import BadRequest, Cause
from edgekube.api.patch.tree import set_or_remove
from edgekube.api.resource import AnyResource
from edgekube.apiserver.base.request_info import RequestTarget
from edgekube.apiserver.registry import errors
from edgekube.apiserver.registry.deletion import DeleteOptions
from edgekube.apiserver.registry.storage import StoredObject
from edgekube.lib.json_types import JsonObject

NEED_RESOURCE_VERSION = frozenset(
    {
        "APIService",
        "CSIDriver",
        "CSINode",
        "CSIStorageCapacity",
        "ClusterTrustBundle",
        "CustomResourceDefinition",
        "Lease",
        "MutatingAdmissionPolicy",
        "MutatingAdmissionPolicyBinding",
        "MutatingWebhookConfiguration",
        "PodCertificateRequest",
        "PodDisruptionBudget",
        "RuntimeClass",
        "ValidatingAdmissionPolicy",
        "ValidatingAdmissionPolicyBinding",
        "ValidatingWebhookConfiguration",
        "VolumeAttachment",
    }
)
"""The built-in kinds whose updates require a resourceVersion (AllowUnconditionalUpdate is false)."""


def _needs_version(resource: AnyResource) -> bool:
    return resource.custom is not None or resource.kind in NEED_RESOURCE_VERSION


def check_identity(target: RequestTarget, desired: JsonObject, old: JsonObject, stored: StoredObject) -> None:
    """Check the name, namespace, UID and resourceVersion of an update against the stored object.

    Args:
        desired: The object from the request. A missing name or namespace is filled in.
        old: The decoded form of `stored`.

    Raises:
        BadRequest: The name or namespace differs from the URL.
        Conflict: The UID or resourceVersion differs from the stored object.
        Invalid: The kind requires a resourceVersion, and the update has none.
    """
    fields = metadata_of(desired)
    check_namespace(desired, target)
    if fields.setdefault("name", target.name) != target.name:
        raise errors.wrong_name(fields["name"], target.name)
    set_or_remove(fields, "namespace", target.namespace)
    version = fields.get("resourceVersion") or ""
    if version not in {"", "0", str(stored.revision)}:
        raise errors.conflict(target.resource, target.name)
    if version in {"", "0"} and _needs_version(target.resource):
        message = "Invalid value: 0: must be specified for an update"
        cause = Cause("FieldValueInvalid", message, "metadata.resourceVersion")
        raise errors.invalid(target.resource.plural, target.resource.group, target.name, [cause])
    uid = fields.get("uid")
    if uid and uid != old["metadata"]["uid"]:
        raise errors.precondition(target.resource, target.name, uid, old["metadata"]["uid"])


def metadata_of(tree: JsonObject) -> JsonObject:
    """Return the metadata of an unvalidated object. Raise BadRequest if it is not a mapping."""
    fields = tree.get("metadata")
    if fields is None:
        fields = tree["metadata"] = {}
    if not isinstance(fields, dict):
        raise BadRequest("metadata: must be an object")
    return fields


def check_namespace(tree: JsonObject, target: RequestTarget) -> None:
    """Raise BadRequest if an object's namespace differs from the namespace of the request."""
    sent = metadata_of(tree).get("namespace")
    if sent and target.resource.namespaced and sent != target.namespace:
        raise errors.wrong_namespace()


def check_preconditions(
    target: RequestTarget, options: DeleteOptions, old: JsonObject, stored: StoredObject
) -> None:
    """Raise Conflict if the stored object does not meet the preconditions of a delete request.

    Args:
        old: The decoded form of `stored`.
    """
    if options.uid and options.uid != old["metadata"]["uid"]:
        raise errors.precondition(target.resource, target.name, options.uid, old["metadata"]["uid"])
    if options.resource_version and options.resource_version != str(stored.revision):
        reason = (
            f"Precondition failed: ResourceVersion in precondition: {options.resource_version}, "
            f"ResourceVersion in object meta: {stored.revision}"
        )
        raise errors.conflict(target.resource, target.name, reason)
