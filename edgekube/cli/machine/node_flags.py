"""The flags of `edgekube agent` about resources, named like the kubelet's."""

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import Any

from edgekube.cli.parsing import UsageError, ip_address_text, port_number, told
from edgekube.config import node_options
from edgekube.config.node_options import NodeOptions
from edgekube.lib.formats.duration import parse_duration
from edgekube.node.common.config import ImageGcSettings
from edgekube.node.common.eviction_settings import BadThreshold, EvictionSettings

DEFAULT = NodeOptions()
Parse = Callable[[str], Any]
FLAGS: tuple[tuple[str, Parse, str, str], ...] = (
    ("--kube-reserved", node_options.resources, "cpu=100m,memory=100Mi", "kept for the agent and podman"),
    ("--system-reserved", node_options.resources, "cpu=100m,memory=100Mi", "kept for the rest of the system"),
    (
        "--eviction-hard",
        node_options.thresholds,
        "memory.available<100Mi,...",
        "evict pods at once below this",
    ),
    (
        "--eviction-soft",
        node_options.thresholds,
        "memory.available<200Mi,...",
        "evict pods after a grace period",
    ),
    (
        "--eviction-soft-grace-period",
        node_options.graces,
        "memory.available=1m30s,...",
        "of each soft threshold",
    ),
    (
        "--eviction-minimum-reclaim",
        node_options.reclaims,
        "nodefs.available=1Gi,...",
        "to free beyond a threshold",
    ),
    ("--eviction-pressure-transition-period", parse_duration, "5m", "a pressure must be over for this long"),
    ("--eviction-max-pod-grace-period", float, "SECONDS", "of pods evicted by soft thresholds"),
    ("--image-gc-high-threshold", int, "PERCENT", "of the disk: then images are removed; 100: never"),
    ("--image-gc-low-threshold", int, "PERCENT", "of the disk: until then"),
    ("--minimum-image-ttl-duration", parse_duration, "2m", "an image is kept at least"),
    ("--image-maximum-gc-age", parse_duration, "0", "an unused image is kept at most; 0: no limit"),
    ("--oom-score-adj", int, "NUMBER", "of the agent, -1000 to 1000; default -999"),
    (
        "--private-registry",
        Path,
        "FILE",
        f"mirrors and logins, as k3s has them; default: {DEFAULT.private_registry}",
    ),
    (
        "--localhost-registry-fallback",
        ip_address_text,
        "ADDRESS",
        "pull from this address when a registry on localhost refuses the connection; `edgekube up` sets it to the host",
    ),
    ("--max-pods", int, "NUMBER", "on this node"),
    ("--pod-manifest-path", Path, "FOLDER", "of static pods; default: manifests below --data-dir"),
    (
        "--shutdown-timeout",
        parse_duration,
        "30s",
        "for containers to stop when the machine is shut down; their pods come back with it",
    ),
    (
        "--shutdown-grace-period",
        parse_duration,
        "30s",
        "end pods for good at a shutdown instead, within this time",
    ),
    ("--shutdown-grace-period-critical-pods", parse_duration, "10s", "of that, for critical pods"),
)

KUBELET_FLAGS: tuple[tuple[str, str, Parse, str, str], ...] = (
    ("--node-labels --node-label", "labels", node_options.labels, "KEY=VALUE,...", "of the Node"),
    (
        "--register-with-taints --node-taint",
        "taints",
        node_options.taints,
        "KEY=VALUE:EFFECT,...",
        "of the Node, when it is new",
    ),
    (
        "--allowed-unsafe-sysctls",
        "unsafe_sysctls",
        node_options.sysctls,
        "NAME,PREFIX*,...",
        "that pods may set",
    ),
    ("--container-log-max-size", "log_max_bytes", node_options.log_size, "10Mi", "at which a log is rotated"),
    ("--container-log-max-files", "log_max_files", node_options.log_files, "5", "of one container"),
    (
        "--pod-logs-dir",
        "pod_logs_dir",
        lambda text: Path(text).absolute(),
        "FOLDER",
        "default: /var/log/pods",
    ),
    (
        "--root-dir",
        "root_dir",
        lambda text: Path(text).absolute(),
        "FOLDER",
        "for plug-ins and network volumes; default: /var/lib/kubelet",
    ),
    (
        "--resolv-conf",
        "resolv_conf",
        Path,
        "FILE",
        "with the name servers outside the cluster; default: /etc/resolv.conf",
    ),
    (
        "--system-pods",
        "system_pods",
        node_options.system_pods,
        "kube-dns,metrics-server",
        'parts of the agent shown as pods; "" for none',
    ),
    ("--kubelet-port", "port", port_number, "10250", "serve metrics, pods and logs there; default: nowhere"),
)
"""Names (the second is k3s's), field of KubeletConfig, parser, example, help."""
REPEATABLE = frozenset({"labels", "taints", "unsafe_sysctls"})


def add(parser: argparse.ArgumentParser) -> None:
    """Declare them."""
    group = parser.add_argument_group("resources", "as the kubelet's flags of these names")
    for name, parse, metavar, text in FLAGS:
        group.add_argument(name, type=told(parse), metavar=metavar, help=text.replace("%", "%%"))
    for names, field, parse, metavar, text in KUBELET_FLAGS:
        action = "append" if field in REPEATABLE else "store"
        group.add_argument(*names.split(), type=told(parse), action=action, metavar=metavar, help=text)
    group.add_argument(
        "--pin-image",
        action="append",
        default=[],
        metavar="NAME",
        help="never removed; * stands for anything",
    )


def take(values: dict[str, Any]) -> NodeOptions:
    """Take the flags out of the parsed ones; raises UsageError for what does not fit together."""
    given = {name: values.pop(name[2:].replace("-", "_")) for name, *_ in FLAGS}
    pinned = tuple(values.pop("pin_image"))
    images = ImageGcSettings()
    evictions = EvictionSettings()

    def of(name: str, default: Any) -> Any:
        return default if given[name] is None else given[name]

    eviction = EvictionSettings(
        hard=of("--eviction-hard", evictions.hard),
        soft=of("--eviction-soft", {}),
        soft_grace=of("--eviction-soft-grace-period", {}),
        minimum_reclaim=of("--eviction-minimum-reclaim", {}),
        transition=of("--eviction-pressure-transition-period", evictions.transition),
        max_pod_grace=of("--eviction-max-pod-grace-period", evictions.max_pod_grace),
    )
    collection = ImageGcSettings(
        high=of("--image-gc-high-threshold", images.high),
        low=of("--image-gc-low-threshold", images.low),
        min_age=of("--minimum-image-ttl-duration", images.min_age),
        max_age=of("--image-maximum-gc-age", images.max_age),
        pinned=pinned,
    )
    if not 0 <= collection.low < collection.high <= 100:
        raise UsageError("--image-gc-low-threshold must be below --image-gc-high-threshold, both of 0 to 100")
    try:
        eviction.thresholds()
    except BadThreshold as error:
        raise UsageError(str(error)) from error
    options = NodeOptions(
        max_pods=of("--max-pods", DEFAULT.max_pods),
        oom_score_adj=of("--oom-score-adj", DEFAULT.oom_score_adj),
        kube_reserved=of("--kube-reserved", {}),
        system_reserved=of("--system-reserved", {}),
        eviction=eviction,
        image_gc=collection,
        manifests=given["--pod-manifest-path"],
        kubelet={**DEFAULT.kubelet, **_kubelet_fields(values)},
        private_registry=of("--private-registry", DEFAULT.private_registry),
        localhost_registry_fallback=of("--localhost-registry-fallback", ""),
        shutdown_timeout=of("--shutdown-timeout", DEFAULT.shutdown_timeout),
        shutdown_grace=of("--shutdown-grace-period", DEFAULT.shutdown_grace),
        shutdown_grace_critical=of("--shutdown-grace-period-critical-pods", DEFAULT.shutdown_grace_critical),
    )
    if options.shutdown_grace_critical > options.shutdown_grace:
        raise UsageError("--shutdown-grace-period-critical-pods is a part of --shutdown-grace-period")
    return options


def _kubelet_fields(values: dict[str, Any]) -> dict[str, Any]:
    found = {}
    for names, field, *_ in KUBELET_FLAGS:
        value = values.pop(names.split()[0][2:].replace("-", "_"))
        if value and field == "labels":
            value = {key: each[key] for each in value for key in each}
        elif value and field in REPEATABLE:
            value = tuple(item for each in value for item in each)
        if value is not None:
            found[field] = value
    return found
