"""Checks the sysctls that a pod sets, like the kubelet's pkg/kubelet/sysctl.

A safe sysctl applies only to the pod's own namespaces and cannot harm other pods.
"""

from collections.abc import Collection
from fnmatch import fnmatchcase

from edgekube.api.types import core_v1

IPC = ("kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue.")
NET = "net."
SAFE = frozenset(
    {
        "kernel.shm_rmid_forced",
        "net.ipv4.ip_local_port_range",
        "net.ipv4.tcp_syncookies",
        "net.ipv4.ping_group_range",
        "net.ipv4.ip_unprivileged_port_start",
        "net.ipv4.ip_local_reserved_ports",
        "net.ipv4.tcp_keepalive_time",
        "net.ipv4.tcp_fin_timeout",
        "net.ipv4.tcp_keepalive_intvl",
        "net.ipv4.tcp_keepalive_probes",
        "net.ipv4.tcp_rmem",
        "net.ipv4.tcp_wmem",
    }
)


def check_sysctls(pod: core_v1.Pod, allowed: Collection[str] = ()) -> str:
    """Return why one of the pod's sysctls is forbidden, or "" if all are allowed.

    Args:
        allowed: Unsafe sysctls that the node also allows. An entry that ends in * matches a prefix.
    """
    context = pod.spec.security_context
    for sysctl in context.sysctls if context is not None else ():
        name = sysctl.name.replace("/", ".")
        if name not in SAFE and not any(fnmatchcase(name, pattern) for pattern in allowed):
            return f'forbidden sysctl: "{name}" not allowlisted'
        if pod.spec.host_network and name.startswith(NET):
            return f'forbidden sysctl: "{name}" not allowed with host net enabled'
        if pod.spec.host_ipc and name.startswith(IPC):
            return f'forbidden sysctl: "{name}" not allowed with host ipc enabled'
    return ""
