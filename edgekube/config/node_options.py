"""Resource options of a node, in the syntax of kubelet's flags."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from edgekube.api import quantity
from edgekube.api.helpers.node_labels import HOSTNAME, forbidden_labels
from edgekube.lib.formats.duration import parse_duration
from edgekube.node.common.config import ImageGcSettings
from edgekube.node.common.eviction_settings import BadThreshold, EvictionSettings, parse_amount

SHARED_DISK = ("--eviction-hard", "memory.available<100Mi", "--image-gc-high-threshold", "100")
"""Flags for nodes in sandboxes: they share the machine's disk, and must not act when it is full."""
KUBELET_DEFAULTS: Mapping[str, Any] = {
    "pod_logs_dir": Path("/var/log/pods"),
    "root_dir": Path("/var/lib/kubelet"),
    "system_pods": ("kube-dns", "metrics-server"),
}
"""Where a real node's KubeletConfig differs from that of one which keeps to its own folders."""
_NAME = r"[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?"
_DNS_LABEL = r"[a-z0-9]([-a-z0-9]*[a-z0-9])?"


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions:
    """Options of `edgekube agent` about resources; times in seconds."""

    max_pods: int = 110
    oom_score_adj: int = -999
    """Of the agent; each container has its own, by its pod's class."""
    kube_reserved: Mapping[str, str] = field(default_factory=dict)
    system_reserved: Mapping[str, str] = field(default_factory=dict)
    eviction: EvictionSettings = field(default_factory=EvictionSettings)
    image_gc: ImageGcSettings = field(default_factory=ImageGcSettings)
    manifests: Path | None = None
    """The folder of static pods; None: `manifests` below the data directory."""
    shutdown_timeout: float = 30.0
    """How long containers may take to stop at a shutdown after which their pods go on."""
    shutdown_grace: float = 0.0
    """If not 0, a shutdown fails the pods as the kubelet does, and they may take this long together."""
    shutdown_grace_critical: float = 0.0
    """The part of it that is kept for critical pods."""
    private_registry: Path = Path("/etc/edgekube/registries.yaml")
    localhost_registry_fallback: str = ""
    """An IP address to try when a registry on localhost refuses the connection. A sandbox names its host here."""
    kubelet: Mapping[str, Any] = field(default_factory=lambda: dict(KUBELET_DEFAULTS))
    """Further fields of KubeletConfig, by name."""


def labels(text: str) -> dict[str, str]:
    """Return `disk=ssd,room=` as a mapping; raises ValueError, also for labels that only an administrator may set."""
    found = dict(_label(part) for part in _words(text))
    for key in forbidden_labels(found, {}) + [key for key in found if key == HOSTNAME]:
        raise ValueError(f"a node may not give itself {key}; use: kubectl label node NAME {key}={found[key]}")
    return found


def taints(text: str) -> tuple[tuple[str, str, str], ...]:
    """Return key, value and effect of each of `gpu=true:NoSchedule,slow:PreferNoSchedule`; raises ValueError."""
    found = []
    for part in _words(text):
        pair, _, effect = part.rpartition(":")
        if effect not in {"NoSchedule", "PreferNoSchedule", "NoExecute"}:
            raise ValueError(f"{part!r} should end in :NoSchedule, :PreferNoSchedule or :NoExecute")
        found.append((*_label(pair), effect))
    return tuple(found)


def sysctls(text: str) -> tuple[str, ...]:
    """Return the patterns of `net.ipv4.ip_forward,kernel.msg*`; raises ValueError for those of the whole machine."""
    from edgekube.node.pod.sysctls import IPC, NET  # noqa: PLC0415 - loads the API's types

    found = tuple(part.replace("/", ".") for part in _words(text))
    for pattern in found:
        if not pattern.startswith((NET, *IPC)) or not re.fullmatch(r"[a-z0-9_.-]+\*?", pattern):
            raise ValueError(f"the sysctl {pattern!r} is not known to be namespaced")
    return found


def log_size(text: str) -> int:
    """Return the bytes of `10Mi`; raises ValueError."""
    _quantity(text)
    if quantity.value(text) < 1024:
        raise ValueError(f"{text} is less than 1Ki")
    return quantity.value(text)


def log_files(text: str) -> int:
    """Return a number of log files; raises ValueError."""
    if int(text) < 2:
        raise ValueError("must be at least 2")
    return int(text)


def system_pods(text: str) -> tuple[str, ...]:
    """Return which parts of the agent are shown as pods; raises ValueError."""
    known = KUBELET_DEFAULTS["system_pods"]
    if not set(_words(text)) <= set(known):
        raise ValueError(f"choose from {', '.join(known)}")
    return _words(text)


def _label(text: str) -> tuple[str, str]:
    # Not by api.validation, which would stay in the agent's memory.
    key, _, value = text.partition("=")
    if not re.fullmatch(
        rf"((?=[^/]{{1,253}}/){_DNS_LABEL}(\.{_DNS_LABEL})*/)?{_NAME}=({_NAME})?", f"{key}={value}"
    ):
        raise ValueError(
            f"{text!r} should be [domain/]name=value, each of at most 63 letters, digits, '-', '_' or '.'"
        )
    return key, value


def _words(text: str) -> tuple[str, ...]:
    return tuple(filter(None, (word.strip() for word in text.split(","))))


def resources(text: str) -> dict[str, str]:
    """Return `cpu=100m,memory=100Mi` as a mapping; raises ValueError."""
    found = _pairs(text, "=")
    for name, amount in found.items():
        if name not in ("cpu", "memory", "ephemeral-storage", "pid"):
            raise ValueError(f"cannot reserve {name!r}: cpu, memory and ephemeral-storage can be")
        _quantity(amount)
    return found


def thresholds(text: str) -> dict[str, str]:
    """Return `memory.available<100Mi,nodefs.available<10%` as a mapping; raises ValueError."""
    return _checked(_pairs(text, "<"))


def reclaims(text: str) -> dict[str, str]:
    """Return `nodefs.available=1Gi` as a mapping; raises ValueError."""
    return _checked(_pairs(text, "="))


def graces(text: str) -> dict[str, float]:
    """Return `memory.available=1m30s` as a mapping of seconds; raises ValueError."""
    return {name: parse_duration(value) for name, value in _checked(_pairs(text, "="), values=False).items()}


def _checked(found: dict[str, str], *, values: bool = True) -> dict[str, str]:
    for signal, value in found.items():
        try:
            parse_amount(signal, value if values else "0")
        except BadThreshold as error:
            raise ValueError(str(error)) from error
    return found


def _pairs(text: str, sign: str) -> dict[str, str]:
    found: dict[str, str] = {}
    for part in _words(text):
        name, there, value = part.partition(sign)
        if not there or not value:
            raise ValueError(f"{part!r} should be name{sign}value")
        if name in found:
            raise ValueError(f"{name} is there twice")
        found[name] = value
    return found


def _quantity(text: str) -> None:
    try:
        quantity.parse(text)
    except quantity.InvalidQuantity as error:
        raise ValueError(str(error)) from error
