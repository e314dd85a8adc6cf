"""Sets the defaults of Nodes."""

from edgekube.lib.json_types import JsonObject


def node(tree: JsonObject) -> None:
    """Set the defaults of a Node.

    `allocatable` defaults to `capacity`. `podCIDR` and the first entry of `podCIDRs` are kept equal.
    """
    spec = tree.get("spec", {})
    cidrs = spec.get("podCIDRs") or [""]
    if spec.get("podCIDR", cidrs[0]) != cidrs[0]:
        spec["podCIDRs"] = [spec["podCIDR"]]
    elif cidrs[0]:
        spec["podCIDR"] = cidrs[0]
    status = tree.get("status", {})
    if status.get("capacity") and "allocatable" not in status:
        status["allocatable"] = dict(status["capacity"])
