"""Sets the defaults of APIServices."""

from edgekube.api.defaults.fill import fill, present
from edgekube.lib.json_types import JsonObject

HTTPS = 443


def api_service(tree: JsonObject) -> None:
    """Set the defaults of an APIService."""
    for service in present(tree.get("spec", {}), ("service",)):
        fill(service, {"port": HTTPS})
