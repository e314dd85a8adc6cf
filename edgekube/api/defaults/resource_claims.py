"""Sets the defaults of ResourceClaims and their templates (pkg/apis/resource/v1/defaults.go)."""

from edgekube.api.defaults.fill import fill_empty, items, present
from edgekube.lib.json_types import JsonObject


def claim(tree: JsonObject) -> None:
    """Set the defaults of a ResourceClaim."""
    for request in items(tree.setdefault("spec", {}).setdefault("devices", {}), "requests"):
        for each in (*present(request, ["exactly"]), *items(request, "firstAvailable")):
            fill_empty(each, {"allocationMode": "ExactCount"})
            for toleration in items(each, "tolerations"):
                fill_empty(toleration, {"operator": "Equal"})
            if each["allocationMode"] == "ExactCount":
                fill_empty(each, {"count": 1})


def template(tree: JsonObject) -> None:
    """Set the defaults of a ResourceClaimTemplate."""
    claim(tree.setdefault("spec", {}))
