"""Classifies network interfaces by their names."""

import re

_INTERNAL = re.compile(r"ek|br-[0-9a-f]{12}|cni|docker|flannel|kube|lxc|lxdbr|podman|veth|wwan")


def is_internal(name: str) -> bool:
    """Return whether an interface connects to pods, containers or a mobile network.

    Docker names a bridge after the ID of its network. A name such as `br-lan` belongs to the owner's bridge.
    """
    return _INTERNAL.match(name) is not None
