"""Sets the defaults of Secrets. ConfigMaps have no defaults."""

from base64 import b64encode

from edgekube.api.defaults.fill import fill_empty
from edgekube.lib.json_types import JsonObject


def secret(tree: JsonObject) -> None:
    """Set the defaults of a Secret, and merge the write-only `stringData` field into `data`."""
    fill_empty(tree, {"type": "Opaque"})
    plain = tree.pop("stringData", {})
    if plain:
        encoded = {key: b64encode(text.encode()).decode() for key, text in plain.items()}
        tree["data"] = {**tree.get("data", {}), **encoded}
