"""Sets the defaults of Endpoints and EndpointSlices."""

from edgekube.api.defaults.fill import fill, fill_empty, items
from edgekube.lib.json_types import JsonObject


def endpoints(tree: JsonObject) -> None:
    """Set the defaults of an Endpoints object."""
    for subset in items(tree, "subsets"):
        for port in items(subset, "ports"):
            fill_empty(port, {"protocol": "TCP"})


def endpoint_slice(tree: JsonObject) -> None:
    """Set the defaults of an EndpointSlice."""
    for port in items(tree, "ports"):
        fill(port, {"name": "", "protocol": "TCP"})
