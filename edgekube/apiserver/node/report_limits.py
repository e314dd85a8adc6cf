"""Limits on what a node reports: the server keeps it in memory, and a Node is sent to all boards of its LAN."""

import asyncio

import msgspec

from edgekube.api.edge.devices import INVENTORY_ANNOTATION
from edgekube.api.helpers.annotations import MIRROR_ANNOTATION
from edgekube.api.kinds.core_v1 import NODES, PERSISTENT_VOLUME_CLAIMS, PODS
from edgekube.apiserver.base.admission import Attributes
from edgekube.lib.json_types import JsonObject
from edgekube.lib.rate_limit import TokenBucket

REPORT_BYTES = 128 * 1024
"""Bytes of JSON of each part that a node writes: a Node's status has some 10 KiB."""
POD_REPORT_BYTES = 1024 * 1024
"""The same of a pod, with the termination messages of all its containers."""
ADDRESSES = 32
"""Addresses of a Node: load balancers and routes are planned with each of them."""
BROADCAST_KIB_PER_SECOND = 1 / 30
BROADCAST_BURST_KIB = 512
"""Of a Node's labels, annotations and addresses, which count as a whole at each change: some 2 KiB."""
_PARTS = (
    ("metadata", "labels"),
    ("metadata", "annotations"),
    ("metadata", "managedFields"),
    ("status", "addresses"),
    ("status", ""),
    ("spec", ""),
)
_SHARED = frozenset(row.group_resource for row in (NODES, PODS, PERSISTENT_VOLUME_CLAIMS))
"""What others write, too. All else, and a mirror pod, is the node's alone, and limited as a whole."""


def is_mirror(pod: JsonObject) -> bool:
    """Tell whether a pod is a mirror pod."""
    return MIRROR_ANNOTATION in _part(pod, "metadata", "annotations")


def check_report(attributes: Attributes, node: str) -> None:
    """Refuse a node what is too large; what does not grow may stay, since others write there, too. Raises Forbidden."""
    old = attributes.old or {}
    row = attributes.target.row
    is_own = row.group_resource not in _SHARED or (row is PODS and is_mirror(attributes.obj))
    if is_own and (size := _size(attributes.obj)) > REPORT_BYTES and size > _size(old):
        raise attributes.forbid(f'node "{node}" may write at most {REPORT_BYTES} bytes, not {size}')
    limit = POD_REPORT_BYTES if row is PODS else REPORT_BYTES
    for above, name in _PARTS:
        part = _part(attributes.obj, above, name)
        before = _part(old, above, name)
        if part == before:
            continue
        where = f"{above}.{name}".strip(".")
        if (size := _size(part)) > max(limit, _size(before)):
            raise attributes.forbid(f'node "{node}" may write at most {limit} bytes of {where}, not {size}')
        if name == "addresses" and len(part) > max(ADDRESSES, len(before)):
            raise attributes.forbid(f'node "{node}" may have at most {ADDRESSES} addresses, not {len(part)}')


class BroadcastBudgets:
    """Limits how often a node changes what other boards receive, over metered links, and write to their cards."""

    def __init__(self) -> None:
        self._budgets: dict[str, TokenBucket] = {}

    def spend(self, attributes: Attributes, node: str) -> None:
        """Count a write of a node to its Node; raises Forbidden."""
        sent = _broadcast(attributes.obj)
        if sent == _broadcast(attributes.old or {}):
            return
        budget = self._budgets.setdefault(node, TokenBucket(BROADCAST_KIB_PER_SECOND, BROADCAST_BURST_KIB))
        if not budget.take(asyncio.get_running_loop().time()):
            raise attributes.forbid(f'node "{node}" changes its labels, annotations or addresses too often')
        budget.charge(_size(sent) / 1024)


def _broadcast(node: JsonObject) -> JsonObject:
    return {
        "labels": _part(node, "metadata", "labels"),
        "annotations": {**_part(node, "metadata", "annotations"), INVENTORY_ANNOTATION: ""},
        "addresses": _part(node, "status", "addresses"),
    }


def _part(obj: JsonObject, above: str, name: str) -> JsonObject:
    whole: JsonObject = obj.get(above) or {}
    return (whole.get(name) or {}) if name else whole


def _size(part: JsonObject) -> int:
    return len(msgspec.json.encode(part)) if part else 0
