"""Handles kubectl's last-applied annotation, which connects client-side and server-side apply.

See "Server-Side Apply" in the Kubernetes documentation, section "Migration between client-side and
server-side apply". The functions in this module do no I/O.
"""

import json
from typing import Any

from edgekube.api.managed_fields import field_sets
from edgekube.api.managed_fields.field_sets import SELF, Fields
from edgekube.api.patch import merge_patch
from edgekube.lib.formats.decoding import decode_json
from edgekube.lib.json_types import JsonObject

ANNOTATION = "kubectl.kubernetes.io/last-applied-configuration"
FIELD_MANAGER = "kubectl"
"""The field manager of `kubectl apply --server-side`."""
_GO_ESCAPES = {ord(character): f"\\u{ord(character):04x}" for character in "<>&\u2028\u2029"}
_KEY_DEFAULTS = {"protocol": "TCP"}
"""Defaults for the list item keys that a manifest may omit.

A port is identified by its number and its protocol.
"""
_MISSING = object()


def with_last_applied(manifest: JsonObject) -> JsonObject:
    """Return the manifest with a copy of itself in the last-applied annotation.

    The JSON is formatted as Go formats it, because kubectl compares the text to decide whether anything
    changed.
    """
    annotations = dict(manifest["metadata"].get("annotations") or {})
    annotations.pop(ANNOTATION, None)
    plain = {**manifest, "metadata": {**manifest["metadata"], "annotations": annotations}}
    text = json.dumps(plain, ensure_ascii=False, separators=(",", ":"), sort_keys=True)
    annotations = {**annotations, ANNOTATION: text.translate(_GO_ESCAPES) + "\n"}
    return {**manifest, "metadata": {**manifest["metadata"], "annotations": annotations}}


def refresh_annotation(applied: JsonObject, manifest: JsonObject, *, max_bytes: int) -> JsonObject:
    """Return the object with its last-applied annotation updated after a server-side apply.

    An object without the annotation is returned unchanged. If the annotation were not updated, a later
    client-side apply would compare with an outdated manifest and leave removed fields in place. The behavior
    follows `lastappliedupdater.go` in apimachinery.

    Args:
        applied: The object after the apply.
        manifest: The manifest that was applied.
        max_bytes: The size limit for all annotations together. The annotation is dropped if it does not fit.
    """
    annotations = applied["metadata"].get("annotations")
    if not isinstance(annotations, dict) or not annotations.get(ANNOTATION):
        return applied
    annotations = {
        **annotations,
        ANNOTATION: with_last_applied(manifest)["metadata"]["annotations"][ANNOTATION],
    }
    if sum(len(f"{name}{value}".encode()) for name, value in annotations.items()) > max_bytes:
        del annotations[ANNOTATION]
    return {**applied, "metadata": {**applied["metadata"], "annotations": annotations}}


def claim_removed_fields(live: JsonObject, manifest: JsonObject) -> list[JsonObject] | None:
    """Transfer field ownership so that a server-side apply deletes fields dropped from a manifest.

    Client-side apply deletes the fields that are in the last applied manifest but not in `manifest`.
    Server-side apply deletes them only if its field manager, `FIELD_MANAGER`, owns them.

    This function therefore takes these fields from the managers that wrote them with a create or an update,
    such as `kubectl apply`, `kubectl create` and `kubectl edit`. Managers that use server-side apply keep
    their fields. So do managers that write subresources, such as an autoscaler.

    Returns:
        The new `metadata.managedFields` of `live`, or None if no field has to be transferred.
    """
    try:
        last = decode_json(live["metadata"]["annotations"][ANNOTATION])
    except (KeyError, ValueError):
        last = {}
    entries = []
    owned: Fields = {}
    claimed: Fields = {}
    if _switches_to_recreate(live, manifest):
        # kubectl drops the defaulted parameters of the old strategy, which the server would reject.
        claimed = {"f:spec": {"f:strategy": {"f:rollingUpdate": {}}}}
        last = merge_patch(last, {"spec": {"strategy": {"rollingUpdate": {}}}})
    for entry in live["metadata"].get("managedFields") or ():
        fields = entry.get("fieldsV1") or {}
        if entry.get("subresource"):
            entries.append(entry)
        elif entry["operation"] == "Update":
            removed = _removed_fields(fields, last, new=manifest)
            claimed = field_sets.union(claimed, removed)
            if remaining := field_sets.difference(fields, removed):
                entries.append({**entry, "fieldsV1": remaining})
        elif entry.get("manager") == FIELD_MANAGER:
            owned = fields
        else:
            entries.append(entry)
    if not claimed:
        return None
    own_entry = {
        "manager": FIELD_MANAGER,
        "operation": "Apply",
        "apiVersion": live["apiVersion"],
        "fieldsType": "FieldsV1",
        "fieldsV1": field_sets.union(owned, claimed),
    }
    return [own_entry, *entries]


def _switches_to_recreate(live: JsonObject, manifest: JsonObject) -> bool:
    if (live["apiVersion"], live["kind"]) != ("apps/v1", "Deployment"):
        return False
    strategy = _child(_child(manifest, "f:spec"), "f:strategy")
    return strategy == {"type": "Recreate"} and "rollingUpdate" in live["spec"]["strategy"]


def _removed_fields(fields: Fields, last: Any, *, new: Any) -> Fields:
    """Return the paths in `fields` that are in the manifest `last` but not in the manifest `new`."""
    removed = {}
    for element, children in fields.items():
        before = _child(last, element)
        if element == SELF or before is _MISSING:
            continue
        after = _child(new, element)
        if after is _MISSING and not _is_shared_collection(element, children):
            # The defaults that the server added below the field must go with it.
            removed[element] = children
        elif below := _removed_fields(children, before, new=after):
            removed[element] = below
    return removed


def _is_shared_collection(element: str, children: Fields) -> bool:
    """Return whether a field is a map or list whose entries can have different field managers.

    In such a field, the entries that other field managers added must be kept.
    """
    return element in {"f:labels", "f:annotations"} or any(key.startswith(("k:", "v:")) for key in children)


def _child(value: Any, element: str) -> Any:
    """Return the part of `value` that a FieldsV1 key such as `f:spec` selects.

    The result is the sentinel `_MISSING` if there is no such field or list item.
    """
    kind, _, text = element.partition(":")
    if kind == "f" and isinstance(value, dict):
        return value.get(text, _MISSING)
    if kind == "v" and isinstance(value, list):
        return next((item for item in value if item == decode_json(text)), _MISSING)
    if kind == "k" and isinstance(value, list):
        keys = decode_json(text).items()
        for item in value:
            if isinstance(item, dict) and all(
                item.get(name, _KEY_DEFAULTS.get(name, key)) == key for name, key in keys
            ):
                return item
    return _MISSING
