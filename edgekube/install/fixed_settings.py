"""Store the settings that cannot change freely because a machine's data depends on them.

Examples are data-dir, node-name and cluster-cidr. The file holds the values that `edgekube install` last
accepted. Every CLI command imports this module.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

FILE = Path("/etc/edgekube/fixed-settings.json")
OF_CLUSTER = ("cluster", "cluster-cidr", "service-cidr", "cluster-domain")
KEYS = ("data-dir", "run-dir", "cgroup-root", "node-name", *OF_CLUSTER)


def encode(values: Mapping[str, Any]) -> bytes:
    """Return the contents of the file that stores a machine's unchangeable settings (KEYS)."""
    return json.dumps({key: values[key] for key in KEYS if key in values}).encode() + b"\n"


def applied_to(values: Mapping[str, Any], file: Path) -> dict[str, Any]:
    """Return the settings in `values`, with the unchangeable ones taken from `file`.

    KEYS lists the unchangeable settings. If the file cannot be read, `values` is returned unchanged.
    """
    try:
        fixed = dict(json.loads(file.read_bytes()))
    except (OSError, ValueError, TypeError):
        return dict(values)
    return {key: value for key, value in values.items() if key not in KEYS} | fixed
