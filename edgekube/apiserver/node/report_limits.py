"""Limits the size and rate of the data that a node writes.

The server holds this data in memory, and it sends each Node object to all nodes on the same LAN.
"""

import asyncio

import msgspec

from edgekube.api.edge.devices import INVENTORY_ANNOTATION
from edgekube.api.helpers.annotations import MIRROR_ANNOTATION
from edgekube.api.kinds.core_v1 import NODES, PERSISTENT_VOLUME_CLAIMS, PODS
from edgekube.apiserver.base.admission import Attributes
from edgekube.lib.json_types import JsonObject
from edgekube.lib.rate_limit import TokenBucket

MAX_REPORT_BYTES = 128 * 1024
"""The maximum JSON size of each part of an object that a node writes. A Node's status is about 10 KiB."""
MAX_POD_REPORT_BYTES = 1024 * 1024
"""The same limit for a pod. It is higher to fit the termination messages of all containers."""
MAX_ADDRESSES = 32
"""The maximum number of addresses of a Node. Each one is used to plan load balancers and routes."""
BROADCAST_KIB_PER_SECOND = 1 / 30
"""The sustained rate at which a node may change its labels, annotations and addresses.

Each change counts their full size, which is about 2 KiB.
"""
BROADCAST_BURST_KIB = 512
"""The burst size for changes to a Node's labels, annotations and addresses."""
_PARTS = (
    ("metadata", "labels"),
    ("metadata", "annotations"),
    ("metadata", "managedFields"),
    ("status", "addresses"),
    ("status", ""),
    ("spec", ""),
)
_SHARED = frozenset(row.group_resource for row in (NODES, PODS, PERSISTENT_VOLUME_CLAIMS))
"""The resources that other clients also write, which are limited part by part.

Other objects and mirror pods are written only by the node, so their total size is limited too.
"""


def is_mirror(pod: JsonObject) -> bool:
    """Return whether a pod is a mirror pod."""
    return MIRROR_ANNOTATION in _part(pod, "metadata", "annotations")


def check_report(attributes: Attributes, node: str) -> None:
    """Raise Forbidden if a node's write exceeds a size limit.

    A field that already exceeds its limit is accepted as long as the node does not make it larger. Another
    client may have written the oversized value.
    """
    old = attributes.old or {}
    resource = attributes.target.resource
    is_own = resource.group_resource not in _SHARED or (resource is PODS and is_mirror(attributes.obj))
    if is_own and (size := _size(attributes.obj)) > MAX_REPORT_BYTES and size > _size(old):
        raise attributes.forbid(
            f'node "{node}" may write at most {MAX_REPORT_BYTES} bytes per object, but this object '
            f"has {size} bytes"
        )
    limit = MAX_POD_REPORT_BYTES if resource is PODS else MAX_REPORT_BYTES
    for section, name in _PARTS:
        part = _part(attributes.obj, section, name)
        before = _part(old, section, name)
        if part == before:
            continue
        field_path = f"{section}.{name}".strip(".")
        if (size := _size(part)) > max(limit, _size(before)):
            raise attributes.forbid(
                f'node "{node}" may write at most {limit} bytes of {field_path}, not {size}'
            )
        if name == "addresses" and len(part) > max(MAX_ADDRESSES, len(before)):
            raise attributes.forbid(
                f'node "{node}" may have at most {MAX_ADDRESSES} addresses, not {len(part)}'
            )


class BroadcastBudgets:
    """Limits how often a node changes the labels, annotations and addresses of its Node object.

    The server sends these changes to other nodes. Those nodes may use metered connections, and they write
    each change to their SD cards.
    """

    def __init__(self) -> None:
        self._budgets: dict[str, TokenBucket] = {}

    def spend(self, attributes: Attributes, node: str) -> None:
        """Apply the rate limit to a node's update of its own Node object.

        Raises:
            Forbidden: The node changes its labels, annotations or addresses too often.
        """
        sent = _broadcast_fields(attributes.obj)
        if sent == _broadcast_fields(attributes.old or {}):
            return
        budget = self._budgets.setdefault(node, TokenBucket(BROADCAST_KIB_PER_SECOND, BROADCAST_BURST_KIB))
        if not budget.take(asyncio.get_running_loop().time()):
            raise attributes.forbid(
                f'node "{node}" changes its labels, annotations or addresses too often. Try again later'
            )
        budget.charge(_size(sent) / 1024)


def _broadcast_fields(node: JsonObject) -> JsonObject:
    """Return a Node's labels, annotations and addresses, which the server sends to other nodes."""
    return {
        "labels": _part(node, "metadata", "labels"),
        "annotations": {**_part(node, "metadata", "annotations"), INVENTORY_ANNOTATION: ""},
        "addresses": _part(node, "status", "addresses"),
    }


def _part(obj: JsonObject, section: str, name: str) -> JsonObject:
    whole: JsonObject = obj.get(section) or {}
    return (whole.get(name) or {}) if name else whole


def _size(part: JsonObject) -> int:
    return len(msgspec.json.encode(part)) if part else 0
