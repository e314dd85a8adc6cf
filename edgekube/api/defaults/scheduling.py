"""Sets the defaults of PriorityClasses."""

from edgekube.api.defaults.fill import fill
from edgekube.lib.json_types import JsonObject


def priority_class(tree: JsonObject) -> None:
    """Set the defaults of a PriorityClass."""
    fill(tree, {"preemptionPolicy": "PreemptLowerPriority", "value": 0})
