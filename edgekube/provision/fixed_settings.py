"""Store the settings that a machine's data depends on, as `edgekube install` last accepted them.

Every CLI command imports this module.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

FILE = Path("/etc/edgekube/fixed-settings.json")
OF_CLUSTER = ("cluster", "cluster-cidr", "service-cidr", "cluster-domain")
KEYS = ("data-dir", "run-dir", "cgroup-root", "node-name", *OF_CLUSTER)


def encode(values: Mapping[str, Any]) -> bytes:
    """Return the contents of the fixed settings file for a machine's settings."""
    return json.dumps({key: values[key] for key in KEYS if key in values}).encode() + b"\n"


def applied_to(values: Mapping[str, Any], file: Path) -> dict[str, Any]:
    """Return `values` with the settings in KEYS replaced by those in `file`.

    The values are returned unchanged if the file cannot be read.
    """
    try:
        fixed = dict(json.loads(file.read_bytes()))
    except (OSError, ValueError, TypeError):
        return dict(values)
    return {key: value for key, value in values.items() if key not in KEYS} | fixed
