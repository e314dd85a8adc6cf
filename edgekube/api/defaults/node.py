"""Defaults of Nodes."""

from edgekube.lib.json_types import JsonObject


def node(tree: JsonObject) -> None:
    """Set the defaults of a Node: without reservations all it has can be allocated; of its ranges the first has two places."""
    spec = tree.get("spec", {})
    ranges = spec.get("podCIDRs") or [""]
    if spec.get("podCIDR", ranges[0]) != ranges[0]:
        spec["podCIDRs"] = [spec["podCIDR"]]
    elif ranges[0]:
        spec["podCIDR"] = ranges[0]
    status = tree.get("status", {})
    if status.get("capacity") and "allocatable" not in status:
        status["allocatable"] = dict(status["capacity"])
