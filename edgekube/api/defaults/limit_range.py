"""Sets the defaults of LimitRanges (pkg/apis/core/v1/defaults.go)."""

from edgekube.api.defaults.fill import fill, items
from edgekube.lib.json_types import JsonObject


def limit_range(tree: JsonObject) -> None:
    """Derive the missing container defaults of a LimitRange from its `max` and `min` values."""
    for item in items(tree.get("spec", {}), "limits"):
        if item.get("type") != "Container":
            continue
        limits = {**item.get("max", {}), **item.get("default", {})}
        requests = {**item.get("min", {}), **limits, **item.get("defaultRequest", {})}
        if limits:
            item["default"] = limits
        if requests:
            fill(item.setdefault("defaultRequest", {}), requests)
