"""Sets the defaults of Namespaces."""

from edgekube.api.defaults.fill import fill_empty
from edgekube.lib.json_types import JsonObject

NAME_LABEL = "kubernetes.io/metadata.name"
FINALIZER = "kubernetes"


def namespace(tree: JsonObject) -> None:
    """Set a Namespace's `kubernetes.io/metadata.name` label, `kubernetes` finalizer and phase.

    The finalizer is not added to a Namespace that is being deleted.
    """
    metadata = tree.setdefault("metadata", {})
    if name := metadata.get("name"):
        metadata.setdefault("labels", {})[NAME_LABEL] = name
    spec = tree.setdefault("spec", {})
    if "deletionTimestamp" not in metadata and FINALIZER not in spec.get("finalizers", ()):
        spec["finalizers"] = [*spec.get("finalizers", ()), FINALIZER]
    fill_empty(tree.setdefault("status", {}), {"phase": "Active"})
