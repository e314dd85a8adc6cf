"""Implements the checks of the baseline Pod Security level, which blocks known privilege escalations.

Each check returns a Violation, or None if the pod passes.
"""

from edgekube.api.helpers.annotations import APPARMOR_PREFIX
from edgekube.api.podsecurity.checks import Pod, Violation, containers, names_of_setters, pluralize, quoted

CAPABILITIES = frozenset(
    {
        "AUDIT_WRITE",
        "CHOWN",
        "DAC_OVERRIDE",
        "FOWNER",
        "FSETID",
        "KILL",
        "MKNOD",
        "NET_BIND_SERVICE",
        "SETFCAP",
        "SETGID",
        "SETPCAP",
        "SETUID",
        "SYS_CHROOT",
    }
)
SYSCTLS = (
    (
        0,
        frozenset(
            {
                "kernel.shm_rmid_forced",
                "net.ipv4.ip_local_port_range",
                "net.ipv4.tcp_syncookies",
                "net.ipv4.ping_group_range",
                "net.ipv4.ip_unprivileged_port_start",
            }
        ),
    ),
    (27, frozenset({"net.ipv4.ip_local_reserved_ports"})),
    (
        29,
        frozenset(
            {
                "net.ipv4.tcp_keepalive_time",
                "net.ipv4.tcp_fin_timeout",
                "net.ipv4.tcp_keepalive_intvl",
                "net.ipv4.tcp_keepalive_probes",
            }
        ),
    ),
    (32, frozenset({"net.ipv4.tcp_rmem", "net.ipv4.tcp_wmem"})),
)
"""The safe sysctls, grouped by the Kubernetes minor version that first allowed them."""
SELINUX = ((0, {"", "container_t", "container_init_t", "container_kvm_t"}), (31, {"container_engine_t"}))
PROBES = ("livenessProbe", "readinessProbe", "startupProbe")
HOST_FIELDS = ("hostNetwork", "hostPID", "hostIPC")


def apparmor(pod: Pod) -> Violation | None:
    """Check that the pod uses only the runtime's default AppArmor profile or a localhost profile."""
    found = []
    annotations = pod.metadata.get("annotations") or {}
    pod_sets = (pod.security.get("appArmorProfile") or {}).get("type") == "Unconfined"
    bad = pod.named(lambda s: (s.get("appArmorProfile") or {}).get("type") == "Unconfined")
    if pod_sets:
        found.append('pod must not set AppArmor profile type to "Unconfined"')
    if bad:
        found.append(f'{containers(bad)} must not set AppArmor profile type to "Unconfined"')
    forbidden = sorted(
        f'"{name}"="{value}"'
        for name, value in annotations.items()
        if name.startswith(APPARMOR_PREFIX)
        and value not in {"", "runtime/default"}
        and not value.startswith("localhost/")
    )
    if forbidden:
        found.append(f"{pluralize('annotation', forbidden)} {', '.join(forbidden)}")
    return Violation(pluralize("forbidden AppArmor profile", found), ", ".join(found)) if found else None


def capabilities(pod: Pod) -> Violation | None:
    """Check that containers add only the Linux capabilities that the baseline level allows."""
    names, added = disallowed_capabilities(pod, CAPABILITIES)
    if not names:
        return None
    detail = f"{containers(names)} must not include {quoted(added)} in securityContext.capabilities.add"
    return Violation("non-default capabilities", detail)


def disallowed_capabilities(pod: Pod, allowed: frozenset[str]) -> tuple[list[str], list[str]]:
    """Find the containers that add capabilities outside of `allowed`.

    Returns:
        The names of these containers, and the sorted names of the disallowed capabilities.
    """
    names = []
    added = set()
    for container, security in pod.containers():
        extra = set((security.get("capabilities") or {}).get("add") or ()) - allowed
        if extra:
            names.append(container["name"])
            added |= extra
    return names, sorted(added)


def host_namespaces(pod: Pod) -> Violation | None:
    """Check that the pod does not use the host's network, PID or IPC namespace."""
    used = [f"{field}=true" for field in HOST_FIELDS if pod.spec.get(field)]
    return Violation("host namespaces", ", ".join(used)) if used else None


def host_paths(pod: Pod) -> Violation | None:
    """Check that the pod has no hostPath volumes."""
    names = [volume["name"] for volume in pod.spec.get("volumes") or () if volume.get("hostPath") is not None]
    return Violation("hostPath volumes", f"{pluralize('volume', names)} {quoted(names)}") if names else None


def host_ports(pod: Pod) -> Violation | None:
    """Check that no container uses a host port."""
    names = []
    numbers = set()
    for container, _ in pod.containers():
        found = {port["hostPort"] for port in container.get("ports") or () if port.get("hostPort")}
        if found:
            names.append(container["name"])
            numbers |= found
    if not names:
        return None
    ports = sorted(map(str, numbers))
    verb = "uses" if len(names) == 1 else "use"
    return Violation(
        "hostPort", f"{containers(names)} {verb} {pluralize('hostPort', ports)} {', '.join(ports)}"
    )


def probe_hosts(pod: Pod) -> Violation | None:
    """Check that no probe or lifecycle hook sets `host`, so that they reach only the pod itself."""
    names = []
    hosts = set()
    for container, _ in pod.containers():
        hooks = container.get("lifecycle") or {}
        actions = [container.get(field) or {} for field in PROBES]
        actions += [hooks.get(field) or {} for field in ("postStart", "preStop")]
        found = {(a.get(kind) or {}).get("host") for a in actions for kind in ("httpGet", "tcpSocket")}
        if found := {host for host in found if host}:
            names.append(container["name"])
            hosts |= found
    if not names:
        return None
    verb = "uses" if len(names) == 1 else "use"
    sorted_hosts = sorted(hosts)
    detail = (
        f"{containers(names)} {verb} probe or lifecycle {pluralize('host', sorted_hosts)} "
        f"{quoted(sorted_hosts)}"
    )
    return Violation("probe or lifecycle host", detail)


def host_process(pod: Pod) -> Violation | None:
    """Check that the pod has no Windows HostProcess containers."""
    bad = pod.named(lambda s: (s.get("windowsOptions") or {}).get("hostProcess") is True)
    pod_sets = (pod.security.get("windowsOptions") or {}).get("hostProcess") is True
    if not (bad or pod_sets):
        return None
    detail = f"{names_of_setters(pod_sets, bad)} must not set securityContext.windowsOptions.hostProcess=true"
    return Violation("hostProcess", detail)


def privileged(pod: Pod) -> Violation | None:
    """Check that no container is privileged."""
    bad = pod.named(lambda s: s.get("privileged") is True)
    return (
        Violation("privileged", f"{containers(bad)} must not set securityContext.privileged=true")
        if bad
        else None
    )


def proc_mount(pod: Pod) -> Violation | None:
    """Check that all containers use the default /proc mount type."""
    found = [
        (c["name"], s["procMount"]) for c, s in pod.containers() if s.get("procMount", "Default") != "Default"
    ]
    if not found:
        return None
    names = [name for name, _ in found]
    types = sorted({kind for _, kind in found})
    return Violation(
        "procMount", f"{containers(names)} must not set securityContext.procMount to {quoted(types)}"
    )


def selinux(pod: Pod) -> Violation | None:
    """Check that SELinux options use only container types and set no user or role."""
    allowed = set().union(*(types for since, types in SELINUX if pod.minor >= since))
    types = set()
    fields = set()

    def bad(security: object) -> bool:
        options = (security.get("seLinuxOptions") if isinstance(security, dict) else None) or {}
        forbidden = {field for field in ("user", "role") if options.get(field)}
        kind = options.get("type", "")
        if kind not in allowed:
            types.add(kind)
        fields.update(forbidden)
        return bool(forbidden) or kind not in allowed

    pod_sets = bad(pod.security)
    names = pod.named(bad)
    if not (pod_sets or names):
        return None
    data = [f"{pluralize('type', list(types))} {quoted(sorted(types))}"] if types else []
    data += [f"{field} may not be set" for field in ("user", "role") if field in fields]
    return Violation(
        "seLinuxOptions",
        (
            f"{names_of_setters(pod_sets, names)} set forbidden securityContext.seLinuxOptions: "
            f"{'; '.join(data)}"
        ),
    )


def seccomp(pod: Pod) -> Violation | None:
    """Check that neither the pod nor a container sets the seccomp profile to Unconfined."""
    bad = pod.named(lambda s: (s.get("seccompProfile") or {}).get("type") == "Unconfined")
    pod_sets = (pod.security.get("seccompProfile") or {}).get("type") == "Unconfined"
    if not (bad or pod_sets):
        return None
    detail = (
        f'{names_of_setters(pod_sets, bad)} must not set securityContext.seccompProfile.type to "Unconfined"'
    )
    return Violation("seccompProfile", detail)


def sysctls(pod: Pod) -> Violation | None:
    """Check that the pod sets only safe sysctls, which affect nothing outside the pod."""
    allowed = frozenset().union(*(names for since, names in SYSCTLS if pod.minor >= since))
    forbidden = [s["name"] for s in pod.security.get("sysctls") or () if s["name"] not in allowed]
    return Violation("forbidden sysctls", ", ".join(forbidden)) if forbidden else None
