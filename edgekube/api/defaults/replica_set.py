"""Sets the defaults of ReplicaSets."""

from edgekube.api.defaults import pod
from edgekube.api.defaults.fill import fill
from edgekube.lib.json_types import JsonObject


def replica_set(tree: JsonObject) -> None:
    """Set the defaults of a ReplicaSet."""
    spec = tree.setdefault("spec", {})
    fill(spec, {"replicas": 1})
    pod.template(spec.setdefault("template", {}))
