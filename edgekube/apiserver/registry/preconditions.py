"""Checks that a write means the stored object: name, namespace, UID and resourceVersion."""

from edgekube.api.errors import BadRequest, Cause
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
"""Built-in kinds without unconditional updates (AllowUnconditionalUpdate)."""


def _needs_version(row: AnyResource) -> bool:
    return row.custom is not None or row.kind in NEED_RESOURCE_VERSION


def check_identity(target: RequestTarget, desired: JsonObject, old: JsonObject, stored: StoredObject) -> None:
    """Check name, namespace, UID and resourceVersion against the stored object."""
    fields = metadata_of(desired)
    check_namespace(desired, target)
    if fields.setdefault("name", target.name) != target.name:
        raise errors.wrong_name(fields["name"], target.name)
    if target.namespace:
        fields["namespace"] = target.namespace
    version = fields.get("resourceVersion") or ""
    if version not in {"", "0", str(stored.revision)}:
        raise errors.conflict(target.row, target.name)
    if version in {"", "0"} and _needs_version(target.row):
        message = "Invalid value: 0: must be specified for an update"
        cause = Cause("FieldValueInvalid", message, "metadata.resourceVersion")
        raise errors.invalid(target.row.plural, target.row.group, target.name, [cause])
    uid = fields.get("uid")
    if uid and uid != old["metadata"]["uid"]:
        raise errors.precondition(target.row, target.name, uid, old["metadata"]["uid"])


def metadata_of(tree: JsonObject) -> JsonObject:
    """Return the metadata of a tree that no schema has seen yet; raises BadRequest."""
    fields = tree.get("metadata")
    if fields is None:
        fields = tree["metadata"] = {}
    if not isinstance(fields, dict):
        raise BadRequest("metadata: must be an object")
    return fields


def check_namespace(tree: JsonObject, target: RequestTarget) -> None:
    """Raise BadRequest for an object of another namespace than the request's."""
    sent = metadata_of(tree).get("namespace")
    if sent and target.row.namespaced and sent != target.namespace:
        raise errors.wrong_namespace()


def check_preconditions(
    target: RequestTarget, options: DeleteOptions, old: JsonObject, stored: StoredObject
) -> None:
    """Raise Conflict unless the object is the one that a deletion means."""
    if options.uid and options.uid != old["metadata"]["uid"]:
        raise errors.precondition(target.row, target.name, options.uid, old["metadata"]["uid"])
    if options.resource_version and options.resource_version != str(stored.revision):
        why = (
            f"Precondition failed: ResourceVersion in precondition: {options.resource_version}, "
            f"ResourceVersion in object meta: {stored.revision}"
        )
        raise errors.conflict(target.row, target.name, why)
