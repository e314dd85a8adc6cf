"""Declare the settings of the agent. Most have the names of the kubelet's flags, with aliases from k3s."""

import os
import socket
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from edgekube.api.quantity import format_binary, parse_size
from edgekube.config import node_options, values
from edgekube.config.eviction_settings import BadThreshold
from edgekube.config.kubelet import KubeletConfig
from edgekube.config.membership import joined_name
from edgekube.config.options import AUTO, AgentOptions
from edgekube.config.paths import AgentPaths
from edgekube.config.profiles import HARDENED, with_agent_profile
from edgekube.config.settings.shared import NETWORK, PROFILE, VERBOSE
from edgekube.config.settings.table import (
    DIR,
    DURATION,
    FILE,
    IP_ADDRESS,
    PORT_OR_ZERO,
    SWITCH,
    InvalidSettings,
    Setting,
    Syntax,
    Table,
    matching,
    number,
)

MIN_POD_PIDS = 32
"""The lowest limit on a pod's processes and threads. An idle Java program already has about 20 threads.

A trial cannot detect a lower limit, because its pod needs only two processes.
"""


def _pod_pid_limit(text: str) -> int:
    limit: int = number(-1, 1 << 22).parse(text)
    if 0 < limit < MIN_POD_PIDS:
        raise ValueError(
            f"{limit} processes and threads are too few for most apps. "
            f"Use at least {MIN_POD_PIDS}, or -1 for no limit"
        )
    return limit


def _join(amounts: Mapping[str, str], separator: str) -> str:
    return ",".join(f"{name}{separator}{amount}" for name, amount in amounts.items())


_ABSOLUTE_DIR = Syntax("DIR", lambda text: Path(text).absolute())
_PERCENT = number(0, 100, placeholder="PERCENT")
_RESOURCES = Syntax("RESOURCE=AMOUNT,...", node_options.resources)
_THRESHOLDS = Syntax("SIGNAL<SIZE,...", node_options.thresholds, partial(_join, separator="<"))
_KUBELET = KubeletConfig(node_name="", node_ip="", data_dir=Path())
_GROUPS = {
    "General": (
        Setting("data-dir", DIR, help="the directory for the agent's persistent data"),
        Setting("run-dir", DIR, help="the directory for sockets and other runtime files"),
        VERBOSE,
        PROFILE,
    ),
    "Joining": (
        Setting(
            "server",
            Syntax("URL", lambda text: text if text == AUTO else values.agent_server_url(text)),
            help="the server to join, as https://HOST:6443, or as wss://HOST to use port 443 and HTTPS_PROXY",
            default="auto, which searches the LAN",
        ),
        Setting(
            "token-file",
            FILE,
            help=(
                "a file with the join token that `edgekube token add` prints. The output of `edgekube "
                "token ca-hash` also works, but an administrator must then approve the node"
            ),
        ),
        Setting(
            "insecure-join",
            SWITCH,
            help=(
                "join by manual approval, without a token. The agent trusts any server that responds, which "
                "gives that server root access to this machine"
            ),
        ),
        Setting("await-token-file", SWITCH),
        Setting(
            "node-name",
            Syntax("NAME", values.node_name),
            help="the name of the node",
            default="the host name",
        ),
    ),
    "Network": (
        Setting(
            "node-ip",
            IP_ADDRESS,
            help="the node's IP address",
            default="the current address in the server's LAN, or else in a LAN with a default route",
        ),
        Setting(
            "node-interface",
            matching("NAME", r"(\w[^\s/]{0,14})?", example="eth0"),
            help="the network interface that has the node's IP address",
            default="the interface to the server's LAN, or else one with a default route",
        ),
        replace(NETWORK, default="the server's setting"),
    ),
    "Container runtime": (
        Setting(
            "runtime",
            matching("URL", r"(docker:.*|podman:///.+)?", example="docker://"),
            help=(
                "the container runtime, as `docker://[/path/to/docker.sock]` or "
                "`podman:///path/to/podman.sock`"
            ),
            default="edgekube starts its own podman",
        ),
        Setting(
            "runtime-handlers",
            Syntax("HANDLER=PROGRAM,...", node_options.runtime_handlers),
            help="the OCI runtime for each handler that a RuntimeClass can name, such as `gvisor=runsc`",
            is_repeatable=True,
        ),
        Setting(
            "cgroup-root",
            matching("PATH", r"([/\w]\S*)?", example="/edgekube"),
            help="the parent cgroup of all pods",
        ),
    ),
    "Labels and taints": (
        Setting(
            "node-labels",
            Syntax("KEY=VALUE,...", node_options.labels),
            help="labels to add to the Node",
            field="node.kubelet.labels",
            aliases=("node-label",),
            is_repeatable=True,
        ),
        Setting(
            "register-with-taints",
            Syntax("KEY=VALUE:EFFECT,...", node_options.taints),
            help="taints to add when the Node is first registered",
            field="node.kubelet.taints",
            aliases=("node-taint",),
            is_repeatable=True,
        ),
        Setting(
            "cloud-provider",
            Syntax("NAME"),
            help=(
                "with `external`, the Node is first registered with a taint that a vendor's cloud controller "
                "manager removes. Set it only on instances, and set `cloud` to `external` on the servers"
            ),
            field="node.kubelet.cloud_provider",
            choices=("external",),
        ),
    ),
    "Resources": (
        Setting(
            "kube-reserved",
            _RESOURCES,
            help="resources reserved for edgekube and podman, such as `cpu=100m,memory=100Mi`",
            field="node.kube_reserved",
            default=(
                f"memory={node_options.AGENT_RESERVED_MIB}Mi, "
                f"plus {node_options.SERVER_RESERVED_MIB}Mi if this machine also runs the server"
            ),
        ),
        Setting(
            "system-reserved",
            _RESOURCES,
            help="resources reserved for the operating system and other programs outside Kubernetes",
            field="node.system_reserved",
            default=_join(node_options.SYSTEM_RESERVED, "="),
        ),
        Setting(
            "oom-score-adj",
            number(-1000, 1000),
            help="the agent's OOM score adjustment, from -1000 to 1000",
            field="node.oom_score_adj",
        ),
        Setting("max-pods", number(1), help="the maximum number of pods on this node", field="node.max_pods"),
    ),
    "Eviction": (
        Setting(
            "eviction-hard",
            _THRESHOLDS,
            help="evict pods immediately when an available resource falls below one of these thresholds",
            field="node.eviction.hard",
        ),
        Setting(
            "eviction-soft",
            _THRESHOLDS,
            help=(
                "evict pods after a grace period when an available resource stays below a threshold, such as "
                "`memory.available<20%`"
            ),
            field="node.eviction.soft",
        ),
        Setting(
            "eviction-soft-grace-period",
            Syntax("SIGNAL=DURATION,...", node_options.grace_periods),
            help="the grace period of each soft eviction threshold, such as `memory.available=1m30s`",
            field="node.eviction.soft_grace",
        ),
        Setting(
            "eviction-minimum-reclaim",
            Syntax("SIGNAL=SIZE,...", node_options.minimum_reclaims),
            help="how much evictions must free beyond each threshold, such as `nodefs.available=1Gi`",
            field="node.eviction.minimum_reclaim",
        ),
        Setting(
            "eviction-pressure-transition-period",
            DURATION,
            help="how long to wait before clearing a node pressure condition, such as MemoryPressure",
            field="node.eviction.transition",
        ),
        Setting(
            "eviction-max-pod-grace-period",
            DURATION,
            help="the maximum termination grace period for pods evicted by a soft threshold",
            field="node.eviction.max_pod_grace",
        ),
    ),
    "Images": (
        Setting(
            "image-gc-high-threshold",
            _PERCENT,
            help="the disk usage at which unused images are removed, or 100 to never remove them",
            field="node.image_gc.high",
        ),
        Setting(
            "image-gc-low-threshold",
            _PERCENT,
            help="the disk usage at which image garbage collection stops removing images",
            field="node.image_gc.low",
        ),
        Setting(
            "minimum-image-ttl-duration",
            DURATION,
            help="the minimum age of an unused image before garbage collection may remove it",
            field="node.image_gc.min_age",
        ),
        Setting(
            "image-maximum-gc-age",
            DURATION,
            help="the maximum time that an unused image is kept, or 0 for no limit",
            field="node.image_gc.max_age",
        ),
        Setting(
            "private-registry",
            FILE,
            help="a file with registry mirrors and credentials, in the format of k3s",
            field="node.private_registry",
        ),
        Setting(
            "localhost-registry-fallback",
            IP_ADDRESS,
            help=(
                "pull images from this address when a registry on localhost refuses the connection. "
                "`edgekube up` sets this flag to the host's address"
            ),
            field="node.localhost_registry_fallback",
        ),
        Setting(
            "pin-image",
            matching("NAME", r"[^\s-]\S*", example="nginx:*"),
            help="an image that garbage collection never removes. `*` is a wildcard",
            field="node.image_gc.pinned",
            is_repeatable=True,
        ),
    ),
    "Container logs": (
        Setting(
            "container-log-max-size",
            Syntax("SIZE", node_options.log_size),
            help="the size at which a container's log is rotated",
            field="node.kubelet.log_max_bytes",
            default=format_binary(_KUBELET.log_max_bytes),
        ),
        Setting(
            "container-log-max-files",
            number(2),
            help="the maximum number of log files for each container",
            field="node.kubelet.log_max_files",
            default=str(_KUBELET.log_max_files),
        ),
        Setting(
            "pod-logs-dir",
            _ABSOLUTE_DIR,
            help="the directory for pod logs",
            field="node.kubelet.pod_logs_dir",
        ),
    ),
    "Shutdown": (
        Setting(
            "shutdown-timeout",
            DURATION,
            help=(
                "how long containers get to stop when the machine shuts down. Their pods start again after "
                "the next boot"
            ),
            field="node.shutdown_timeout",
        ),
        Setting(
            "shutdown-grace-period",
            DURATION,
            help=(
                "how long pods get to terminate when the machine shuts down, after which they are marked as "
                "failed and do not start again. 0 turns this off, so that --shutdown-timeout applies instead"
            ),
            field="node.shutdown_grace",
        ),
        Setting(
            "shutdown-grace-period-critical-pods",
            DURATION,
            help="the part of --shutdown-grace-period that is reserved for critical pods",
            field="node.shutdown_grace_critical",
        ),
    ),
    "Pod security": (
        Setting(
            "allowed-unsafe-sysctls",
            Syntax("NAME,PREFIX*,...", node_options.sysctls),
            help="the unsafe sysctls that pods may set",
            field="node.kubelet.unsafe_sysctls",
            is_repeatable=True,
        ),
        Setting(
            "pod-max-pids",
            Syntax("NUMBER", _pod_pid_limit),
            help=(
                f"the maximum number of processes and threads in each pod, at least {MIN_POD_PIDS}, "
                "or -1 for no limit"
            ),
            field="node.kubelet.pod_max_pids",
            default="-1, or 4096 with the hardened profile",
        ),
        Setting(
            "seccomp-default",
            SWITCH,
            help="apply the seccomp profile RuntimeDefault to containers that specify no profile",
            field="node.kubelet.seccomp_default",
            default="false, or true with the hardened profile",
            is_negatable=True,
        ),
    ),
    "SSH through the agent": (
        Setting(
            "ssh-ports",
            Syntax("PORT,...", node_options.ports),
            help=(
                "the loopback ports that `edgekube node ssh` and `edgekube node proxy` may connect to, or "
                "`none`"
            ),
            field="node.kubelet.ssh_ports",
            default="22, or none with the hardened profile",
            is_repeatable=True,
        ),
        Setting(
            "ssh-host-key-dir",
            _ABSOLUTE_DIR,
            help="the directory with the SSH server's public keys, named `*host*key.pub`",
            field="node.kubelet.ssh_host_key_dir",
            default=str(_KUBELET.ssh_host_key_dir),
        ),
    ),
    "Kubelet API and files": (
        Setting(
            "pod-manifest-path",
            DIR,
            help="the directory with static pod manifests",
            field="node.manifests",
            default="manifests in --data-dir",
            default_in_file="`DATA_DIR/agent/manifests`",
        ),
        Setting(
            "root-dir",
            _ABSOLUTE_DIR,
            help="the directory in which plugins and backup tools find the volumes",
            field="node.kubelet.root_dir",
        ),
        Setting(
            "resolv-conf",
            FILE,
            help="the file that lists the name servers outside the cluster",
            field="node.kubelet.resolv_conf",
            default=str(_KUBELET.resolv_conf),
        ),
        Setting(
            "system-pods",
            Syntax("NAME,...", node_options.system_pods, ",".join),
            help=(
                'the components that are built into the agent but are listed as pods in the API, or "" for '
                "none"
            ),
            field="node.kubelet.system_pods",
        ),
        Setting(
            "kubelet-port",
            PORT_OR_ZERO,
            help="the port of the kubelet API, which serves metrics, pods and logs, or 0 for none",
            field="node.kubelet.port",
        ),
        Setting(
            "kubelet-allow-cidr",
            Syntax("CIDR,...", node_options.cidrs),
            help=(
                "the addresses that may connect to the kubelet API in addition to the cluster's pods and "
                "nodes"
            ),
            field="node.kubelet.allowed_cidrs",
            is_repeatable=True,
        ),
    ),
}
TABLE = Table(AgentOptions(), _GROUPS)


def options_of(parsed: Mapping[str, Any]) -> AgentOptions:
    """Return the agent's options, given the parsed value of each key that the user set.

    Raises:
        InvalidSettings: Two settings contradict each other, or a new node has no valid name.
    """
    options: AgentOptions = TABLE.apply(parsed)
    name = options.node_name or socket.gethostname().lower()
    if values.NODE_NAME.fullmatch(name) is None:
        # A node keeps the name with which it joined, so a later host name must not stop it.
        joined = joined_name(AgentPaths(options.data_dir))
        if not joined:
            raise InvalidSettings(
                f"the host name {name!r} is not a valid node name. Choose one with --node-name"
            )
        name = joined
    if options.insecure_join and options.profile == HARDENED:
        raise InvalidSettings(
            "--insecure-join cannot be used with --profile hardened. Join with --token-file"
        )
    if options.runtime and options.runtime_handlers:
        raise InvalidSettings(
            "--runtime-handlers cannot be used with --runtime. Configure the OCI runtimes in Docker or podman"
        )
    node = options.node
    if node.image_gc.low >= node.image_gc.high:
        raise InvalidSettings("--image-gc-low-threshold must be below --image-gc-high-threshold")
    try:
        _check_memory(node)
    except BadThreshold as error:
        raise InvalidSettings(str(error)) from error
    if node.shutdown_grace_critical > node.shutdown_grace:
        raise InvalidSettings("--shutdown-grace-period-critical-pods must not exceed --shutdown-grace-period")
    return with_agent_profile(replace(options, node_name=name))


def _check_memory(node: node_options.NodeOptions) -> None:
    total = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    reserved = sum(parse_size(each.get("memory", "0")) for each in (node.kube_reserved, node.system_reserved))
    free = (each.amount.of(total) for each in node.eviction.thresholds() if each.resource == "memory")
    if reserved + max(free, default=0) >= total:
        raise InvalidSettings(
            "--kube-reserved, --system-reserved and the eviction thresholds leave no memory for pods. "
            f"This machine has {total >> 20}Mi"
        )
