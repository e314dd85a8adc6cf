"""Sets the defaults of CustomResourceDefinitions (apiextensions/v1/defaults.go)."""

from edgekube.api.defaults.fill import fill, fill_empty
from edgekube.lib.json_types import JsonObject


def custom_definition(tree: JsonObject) -> None:
    """Set the default names and conversion settings of a CustomResourceDefinition."""
    spec = tree.setdefault("spec", {})
    names = spec.setdefault("names", {})
    kind = names.get("kind", "")
    fill_empty(names, {"singular": kind.lower(), "listKind": f"{kind}List"} if kind else {})
    conversion = spec.setdefault("conversion", {})
    fill_empty(conversion, {"strategy": "None"})
    service = (conversion.get("webhook") or {}).get("clientConfig", {}).get("service")
    if service is not None:
        fill(service, {"port": 443})
