"""Define the flags of `edgekube agent` that correspond to the kubelet's flags."""

import argparse
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from edgekube.api.quantity import format_binary
from edgekube.cli.parsing import UsageError, argument_type, ip_address_text, port_number
from edgekube.config import node_options
from edgekube.config.eviction_settings import BadThreshold, EvictionSettings
from edgekube.config.kubelet import ImageGcSettings, KubeletConfig
from edgekube.config.node_options import NodeOptions
from edgekube.lib.formats.duration import format_short_duration, parse_option_duration

DEFAULT = NodeOptions()
Parse = Callable[[str], Any]


def _join(amounts: Mapping[str, str], separator: str) -> str:
    return ",".join(f"{name}{separator}{amount}" for name, amount in amounts.items())


FLAGS: tuple[tuple[str, Parse, str, str], ...] = (
    (
        "--kube-reserved",
        node_options.resources,
        "RESOURCE=AMOUNT,...",
        (
            "resources reserved for edgekube and podman, such as `cpu=100m,memory=100Mi` "
            f"(default: memory={node_options.AGENT_RESERVED_MIB}Mi, "
            f"plus {node_options.SERVER_RESERVED_MIB}Mi if this machine also runs the server)"
        ),
    ),
    (
        "--system-reserved",
        node_options.resources,
        "RESOURCE=AMOUNT,...",
        (
            "resources reserved for the operating system and other programs outside Kubernetes "
            f"(default: {_join(node_options.SYSTEM_RESERVED, '=')})"
        ),
    ),
    (
        "--eviction-hard",
        node_options.thresholds,
        "SIGNAL<SIZE,...",
        (
            "evict pods immediately when an available resource falls below one of these thresholds "
            f"(default: `{_join(DEFAULT.eviction.hard, '<')}`)"
        ),
    ),
    (
        "--eviction-soft",
        node_options.thresholds,
        "SIGNAL<SIZE,...",
        (
            "evict pods after a grace period when an available resource stays below a threshold, "
            "such as `memory.available<20%`"
        ),
    ),
    (
        "--eviction-soft-grace-period",
        node_options.grace_periods,
        "SIGNAL=DURATION,...",
        "the grace period of each soft eviction threshold, such as `memory.available=1m30s`",
    ),
    (
        "--eviction-minimum-reclaim",
        node_options.minimum_reclaims,
        "SIGNAL=SIZE,...",
        ("how much evictions must free beyond each threshold, such as `nodefs.available=1Gi`"),
    ),
    (
        "--eviction-pressure-transition-period",
        parse_option_duration,
        "DURATION",
        "how long to wait before clearing a node pressure condition, such as MemoryPressure",
    ),
    (
        "--eviction-max-pod-grace-period",
        parse_option_duration,
        "DURATION",
        "the maximum termination grace period for pods evicted by a soft threshold",
    ),
    (
        "--image-gc-high-threshold",
        int,
        "PERCENT",
        "the disk usage at which unused images are removed, or 100 to never remove them",
    ),
    (
        "--image-gc-low-threshold",
        int,
        "PERCENT",
        "the disk usage at which image garbage collection stops removing images",
    ),
    (
        "--minimum-image-ttl-duration",
        parse_option_duration,
        "DURATION",
        "the minimum age of an unused image before garbage collection may remove it",
    ),
    (
        "--image-maximum-gc-age",
        parse_option_duration,
        "DURATION",
        "the maximum time that an unused image is kept, or 0 for no limit",
    ),
    (
        "--oom-score-adj",
        int,
        "NUMBER",
        "the agent's OOM score adjustment, from -1000 to 1000 (default: -999)",
    ),
    (
        "--private-registry",
        Path,
        "FILE",
        (
            "a file with registry mirrors and credentials, in the format of k3s (default: "
            f"{DEFAULT.private_registry})"
        ),
    ),
    (
        "--localhost-registry-fallback",
        ip_address_text,
        "ADDRESS",
        (
            "pull images from this address when a registry on localhost refuses the connection. "
            "`edgekube up` sets this flag to the host's address"
        ),
    ),
    ("--max-pods", int, "NUMBER", "the maximum number of pods on this node"),
    (
        "--pod-manifest-path",
        Path,
        "DIR",
        "the directory with static pod manifests (default: manifests in --data-dir)",
    ),
    (
        "--shutdown-timeout",
        parse_option_duration,
        "DURATION",
        (
            "how long containers get to stop when the machine shuts down. Their pods start again "
            "after the next boot"
        ),
    ),
    (
        "--shutdown-grace-period",
        parse_option_duration,
        "DURATION",
        (
            "how long pods get to terminate when the machine shuts down, after which they are marked as "
            "failed and do not start again. 0 turns this off, so that --shutdown-timeout applies instead"
        ),
    ),
    (
        "--shutdown-grace-period-critical-pods",
        parse_option_duration,
        "DURATION",
        "the part of --shutdown-grace-period that is reserved for critical pods",
    ),
)

KUBELET_FLAGS: tuple[tuple[str, str, Parse, str, str], ...] = (
    (
        "--node-labels --node-label",
        "labels",
        node_options.labels,
        "KEY=VALUE,...",
        "labels to add to the Node",
    ),
    (
        "--register-with-taints --node-taint",
        "taints",
        node_options.taints,
        "KEY=VALUE:EFFECT,...",
        "taints to add when the Node is first registered",
    ),
    (
        "--allowed-unsafe-sysctls",
        "unsafe_sysctls",
        node_options.sysctls,
        "NAME,PREFIX*,...",
        "the unsafe sysctls that pods may set",
    ),
    (
        "--pod-max-pids",
        "pod_max_pids",
        int,
        "NUMBER",
        (
            "the maximum number of processes and threads in each pod, or -1 for no limit "
            "(default: -1, or 4096 with the hardened profile)"
        ),
    ),
    (
        "--container-log-max-size",
        "log_max_bytes",
        node_options.log_size,
        "SIZE",
        "the size at which a container's log is rotated",
    ),
    (
        "--container-log-max-files",
        "log_max_files",
        node_options.log_files,
        "NUMBER",
        "the maximum number of log files for each container",
    ),
    (
        "--pod-logs-dir",
        "pod_logs_dir",
        lambda text: Path(text).absolute(),
        "DIR",
        "the directory for pod logs (default: /var/log/pods)",
    ),
    (
        "--root-dir",
        "root_dir",
        lambda text: Path(text).absolute(),
        "DIR",
        "the directory in which plugins and backup tools find the volumes (default: /var/lib/kubelet)",
    ),
    (
        "--resolv-conf",
        "resolv_conf",
        Path,
        "FILE",
        "the file that lists the name servers outside the cluster (default: /etc/resolv.conf)",
    ),
    (
        "--system-pods",
        "system_pods",
        node_options.system_pods,
        "NAME,...",
        ('the components that are built into the agent but are listed as pods in the API, or "" for none'),
    ),
    (
        "--kubelet-port",
        "port",
        lambda text: 0 if text == "0" else port_number(text),
        "PORT",
        "the port of the kubelet API, which serves metrics, pods and logs, or 0 for none (default: 10250)",
    ),
    (
        "--kubelet-allow-cidr",
        "allowed_cidrs",
        node_options.cidrs,
        "CIDR,...",
        "the addresses that may connect to the kubelet API in addition to the cluster's pods and nodes",
    ),
    (
        "--ssh-ports",
        "ssh_ports",
        node_options.ports,
        "PORT,...",
        (
            "the loopback ports that `edgekube node ssh` and `edgekube node proxy` may connect to, or `none` "
            "(default: 22, or none with the hardened profile)"
        ),
    ),
    (
        "--ssh-host-key-dir",
        "ssh_host_key_dir",
        lambda text: Path(text).absolute(),
        "DIR",
        "the directory with the SSH server's public keys, named `*host*key.pub` (default: /etc/ssh)",
    ),
)
"""For each flag, its names (the second is k3s's alias), KubeletConfig field, parser, example and help text.
"""
SUBJECTS = {
    "Labels and taints": "labels|taints",
    "Resources": "reserved|max-pods|oom-score",
    "Eviction": "eviction",
    "Images": "image|registry",
    "Container logs": "log",
    "Shutdown": "shutdown",
    "Pod security": "sysctls|pids|seccomp",
    "SSH through the agent": "ssh",
    "Kubelet API and files": "",
}
"""The groups of the help page. A flag belongs to the first group whose pattern occurs in its name."""
REPEATABLE = frozenset({"labels", "taints", "unsafe_sysctls", "allowed_cidrs", "ssh_ports"})


def add(parser: argparse.ArgumentParser) -> None:
    """Add the kubelet-style flags to `parser`, grouped by subject."""
    groups = {title: parser.add_argument_group(title) for title in SUBJECTS}
    defaults = _stated_defaults()

    def add_flag(names: str, text: str, **shape: Any) -> None:
        name = names.split(maxsplit=1)[0]
        title = next(title for title, pattern in SUBJECTS.items() if re.search(pattern, name))
        if "(default: " not in text:
            text += f" (default: {defaults[name]})"
        groups[title].add_argument(*names.split(), help=text.replace("%", "%%"), **shape)

    for name, parse, metavar, text in FLAGS:
        add_flag(name, text, type=argument_type(parse), metavar=metavar)
    for names, field, parse, metavar, text in KUBELET_FLAGS:
        action = "append" if field in REPEATABLE else "store"
        add_flag(names, text, type=argument_type(parse), action=action, metavar=metavar)
    add_flag(
        "--seccomp-default",
        "apply the seccomp profile RuntimeDefault to containers that specify no profile",
        action=argparse.BooleanOptionalAction,
    )
    add_flag(
        "--pin-image",
        "an image that garbage collection never removes. `*` is a wildcard",
        action="append",
        default=[],
        metavar="NAME",
    )


def _stated_defaults() -> dict[str, object]:
    """Return the defaults for the help page. argparse does not know them, because omitted flags are None."""
    kubelet = KubeletConfig(node_name="", node_ip="", data_dir=Path())
    durations = {
        "--eviction-pressure-transition-period": DEFAULT.eviction.transition,
        "--eviction-max-pod-grace-period": DEFAULT.eviction.max_pod_grace,
        "--minimum-image-ttl-duration": DEFAULT.image_gc.min_age,
        "--image-maximum-gc-age": DEFAULT.image_gc.max_age,
        "--shutdown-timeout": DEFAULT.shutdown_timeout,
        "--shutdown-grace-period": DEFAULT.shutdown_grace,
        "--shutdown-grace-period-critical-pods": DEFAULT.shutdown_grace_critical,
    }
    empty = (
        "--eviction-soft",
        "--eviction-soft-grace-period",
        "--eviction-minimum-reclaim",
        "--localhost-registry-fallback",
        "--node-labels",
        "--register-with-taints",
        "--allowed-unsafe-sysctls",
        "--kubelet-allow-cidr",
        "--pin-image",
    )
    return {
        **{name: format_short_duration(seconds) for name, seconds in durations.items()},
        **dict.fromkeys(empty, "none"),
        "--image-gc-high-threshold": DEFAULT.image_gc.high,
        "--image-gc-low-threshold": DEFAULT.image_gc.low,
        "--max-pods": DEFAULT.max_pods,
        "--container-log-max-size": format_binary(kubelet.log_max_bytes),
        "--container-log-max-files": kubelet.log_max_files,
        "--system-pods": ",".join(DEFAULT.kubelet["system_pods"]),
        "--seccomp-default": "false, or true with the hardened profile",
    }


def pop_node_options(values: dict[str, Any]) -> NodeOptions:
    """Remove the flags that mirror the kubelet's from `values`, and return them as NodeOptions.

    Raises:
        UsageError: The flags contradict each other.
    """
    parsed = {name: values.pop(name[2:].replace("-", "_")) for name, *_ in FLAGS}
    pinned = tuple(values.pop("pin_image"))
    images = ImageGcSettings()
    evictions = EvictionSettings()

    def of(name: str, default: Any) -> Any:
        return default if parsed[name] is None else parsed[name]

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
        raise UsageError(
            "--image-gc-low-threshold must be below --image-gc-high-threshold, and both must be "
            "between 0 and 100"
        )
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
        manifests=parsed["--pod-manifest-path"],
        kubelet={**DEFAULT.kubelet, **_kubelet_fields(values)},
        private_registry=of("--private-registry", DEFAULT.private_registry),
        localhost_registry_fallback=of("--localhost-registry-fallback", ""),
        shutdown_timeout=of("--shutdown-timeout", DEFAULT.shutdown_timeout),
        shutdown_grace=of("--shutdown-grace-period", DEFAULT.shutdown_grace),
        shutdown_grace_critical=of("--shutdown-grace-period-critical-pods", DEFAULT.shutdown_grace_critical),
    )
    if options.shutdown_grace_critical > options.shutdown_grace:
        raise UsageError("--shutdown-grace-period-critical-pods must not exceed --shutdown-grace-period")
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
    if (seccomp_default := values.pop("seccomp_default")) is not None:
        found["seccomp_default"] = seccomp_default
    return found
