"""A ContainerSpec in podman's words (libpod's SpecGenerator), and podman's answers in ours. Pure."""

import posixpath
import signal
from collections.abc import Iterator, Mapping, Sequence

from edgekube.lib.clock import parse_time
from edgekube.lib.json_types import JsonObject
from edgekube.runtime.base import ContainerInfo, ContainerPhase, ImageInfo
from edgekube.runtime.podman.conmon import LEAVE_STDIN_OPEN
from edgekube.runtime.spec import ContainerSecurityContext, ContainerSpec, Mount, ResourceLimits

PHASES: Mapping[str, ContainerPhase] = {
    "created": ContainerPhase.CREATED,
    "configured": ContainerPhase.CREATED,
    "initialized": ContainerPhase.CREATED,
    "running": ContainerPhase.RUNNING,
    "stopping": ContainerPhase.RUNNING,
    "paused": ContainerPhase.PAUSED,
    "exited": ContainerPhase.EXITED,
    "stopped": ContainerPhase.EXITED,
    "removing": ContainerPhase.EXITED,
}
RUNTIME_ANNOTATIONS = ("run.oci.", "org.systemd.property.", "org.criu.", "io.containers.trace-syscall")
"""Annotations that crun, runc and hooks obey: they replace the seccomp filter, or name files and sockets of the host."""
USER_FILES = ("/etc", "/etc/passwd", "/etc/group")
"""Mounts from which podman would read users, as root and following links on the node, if they were spelled so."""
MAX_IMAGE_VOLUMES = 32
"""Each takes one of the 2,048 locks that podman has for all volumes and containers."""
MAX_USER = 256
PROPAGATIONS = {"private": "rprivate", "rslave": "rslave", "rshared": "rshared"}


def create_body(spec: ContainerSpec) -> JsonObject:
    """Return the body of POST /containers/create."""
    body: JsonObject = {
        "name": spec.name,
        "image": spec.image_id or spec.image,
        "env": dict(spec.env),
        "labels": dict(spec.labels),
        "mounts": [_mount(mount) for mount in spec.mounts if not mount.image],
        "image_volumes": [{"source": m.source, "destination": m.target} for m in spec.mounts if m.image],
        "devices": [
            {"path": d.source if d.is_cdi else f"{d.source}:{d.target}:{d.permissions}"} for d in spec.devices
        ],
        "stdin": spec.stdin,
        "terminal": spec.tty,
        "netns": {"nsmode": "path", "value": spec.netns} if spec.netns else {"nsmode": "host"},
        "log_configuration": {"driver": "k8s-file", "path": str(spec.log_path)},
        # Kubernetes has probes of its own, and no containers that run systemd by surprise.
        "healthconfig": {"Test": ["NONE"]},
        "systemd": "false",
        "httpproxy": False,
        # Podman's own file, with a line for an unknown user, would cover the pod's.
        "manage_password": not any(_target(mount) in USER_FILES for mount in spec.mounts),
        "resource_limits": _limits(spec.limits),
        **_process(spec),
        **_security(spec.security),
    }
    optional: JsonObject = {
        "work_dir": spec.working_dir,
        "hostname": spec.hostname,
        "cgroup_parent": spec.cgroup_parent,
        "pidns": _namespace(spec.pid_of),
        "ipcns": _namespace(spec.ipc_of),
        "stop_signal": signal_number(spec.stop_signal) if spec.stop_signal else 0,
        "oom_score_adj": spec.limits.oom_score_adj,
        "annotations": {LEAVE_STDIN_OPEN: "true"} if spec.stdin and not spec.stdin_once else {},
    }
    return body | {key: value for key, value in optional.items() if value}


def update_body(limits: ResourceLimits) -> JsonObject:
    """Return the body of POST /containers/{id}/update (the runtime spec's LinuxResources)."""
    return _limits(limits)


def signal_number(name: str) -> int:
    """Return the number of "SIGTERM", "TERM", "15" or "SIGRTMIN+3"; raises ValueError."""
    if name.isdigit():
        return int(name)
    base, _, offset = name.upper().removeprefix("SIG").partition("+")
    try:
        return signal.Signals[f"SIG{base}"].value + int(offset or 0)
    except KeyError as error:
        raise ValueError(f"unknown signal {name}") from error


def listed(item: JsonObject, *, oom_killed: bool) -> ContainerInfo:
    """Return a container of GET /containers/json."""
    return ContainerInfo(
        id=item["Id"],
        name=item["Names"][0],
        image=item["Image"],
        image_id=item["ImageID"],
        phase=PHASES.get(item["State"], ContainerPhase.UNKNOWN),
        labels=item["Labels"] or {},
        pid=item["Pid"],
        created_at=seconds(item["Created"]),
        started_at=seconds(item["StartedAt"]),
        finished_at=seconds(item["ExitedAt"]) if item["Exited"] else 0.0,
        exit_code=item["ExitCode"] if item["Exited"] else 0,
        oom_killed=oom_killed,
    )


def inspected(item: JsonObject, *, oom_killed: bool) -> ContainerInfo:
    """Return the container of GET /containers/{id}/json."""
    state = item["State"]
    phase = PHASES.get(state["Status"], ContainerPhase.UNKNOWN)
    over = phase is ContainerPhase.EXITED
    return ContainerInfo(
        id=item["Id"],
        name=item["Name"],
        image=item["ImageName"],
        image_id=item["Image"],
        phase=phase,
        labels=item["Config"]["Labels"] or {},
        pid=state["Pid"],
        created_at=seconds(item["Created"]),
        # Whole seconds, as the list tells them: the two must not differ.
        started_at=float(int(seconds(state["StartedAt"]))),
        finished_at=float(int(seconds(state["FinishedAt"]))) if over else 0.0,
        exit_code=state["ExitCode"] if over else 0,
        oom_killed=oom_killed or bool(state["OOMKilled"]),
        error=state["Error"] or "",
    )


def cgroup_path(parent: str, container: str) -> str:
    """Return the cgroup that podman makes for a container."""
    return f"{parent or '/libpod_parent'}/libpod-{container}"


def cgroup_of(item: JsonObject) -> str:
    """Return the cgroup of an inspected container."""
    made = cgroup_path(item["HostConfig"]["CgroupParent"], item["Id"])
    # Podman tells where the main process is, if there is one; it may have moved to a cgroup of its own below.
    told = str(item["State"].get("CgroupPath") or made)
    return made if told.startswith(made) else told


def image(item: JsonObject) -> ImageInfo:
    """Return an image of GET /images/json or /images/{name}/json (the list knows no user)."""
    names = item.get("RepoTags") or item.get("Names") or item.get("NamesHistory") or ()
    return ImageInfo(
        id=item["Id"].removeprefix("sha256:"),
        names=tuple(names),
        digests=tuple(item.get("RepoDigests") or ()),
        size=item["Size"],
        architecture=item.get("Architecture") or "",
        user=item.get("User") or (item.get("Config") or {}).get("User") or "",
        label_bytes=sum(len(name) + len(value) for name, value in (item.get("Labels") or {}).items()),
        unsafe=next(_unsafe_settings(item), ""),
    )


def _unsafe_settings(item: JsonObject) -> Iterator[str]:
    """Yield what podman takes from an image as if the machine's administrator had asked for it."""
    for entry in (item.get("Config") or {}).get("Env") or ():
        # As `--env NAME` and `--env 'PREFIX*'`.
        if "=" not in entry:
            yield f"the variable {entry[:60]!r} without a value, which would be the node's own"
    if len((item.get("Config") or {}).get("Volumes") or ()) > MAX_IMAGE_VOLUMES:
        yield f"more than {MAX_IMAGE_VOLUMES} volumes"
    if len(item.get("User") or "") > MAX_USER:
        yield f"a user of more than {MAX_USER} characters"
    for name in item.get("Annotations") or ():
        if name.startswith(RUNTIME_ANNOTATIONS):
            yield f"the annotation {name[:60]!r}, which configures the container runtime"


def seconds(moment: str | float) -> float:
    """Return epoch seconds; Go's zero time (year 1) is 0. RFC 3339 nanoseconds lose their last three digits."""
    return max(0.0, parse_time(moment) if isinstance(moment, str) else float(moment))


def _process(spec: ContainerSpec) -> JsonObject:
    # An entrypoint of our own makes podman drop the image's cmd, as Kubernetes wants.
    entrypoint: JsonObject = {"entrypoint": list(spec.command)} if spec.command else {}
    return entrypoint | ({"command": list(spec.args)} if spec.args else {})


def _security(security: ContainerSecurityContext) -> JsonObject:
    desired: JsonObject = {
        "user": security.user,
        "groups": [str(group) for group in security.groups],
        "privileged": security.privileged,
        "read_only_filesystem": security.read_only_root,
        "no_new_privileges": security.no_new_privileges,
        "cap_add": list(security.cap_add),
        "cap_drop": list(security.cap_drop),
        "seccomp_profile_path": security.seccomp,
        "apparmor_profile": security.apparmor,
        "sysctl": dict(security.sysctls),
        "unmask": [] if security.mask_proc else ["ALL"],
    }
    return {key: value for key, value in desired.items() if value}


def _limits(limits: ResourceLimits) -> JsonObject:
    cpu = {"shares": limits.cpu_shares, "quota": limits.cpu_quota}
    if limits.cpu_quota is not None:
        cpu["period"] = limits.cpu_period
    # Swap equal to memory means: none beside it (Kubernetes' NoSwap).
    memory = {} if limits.memory is None else {"limit": limits.memory, "swap": limits.memory}
    pids = {} if limits.pids is None else {"limit": limits.pids}
    cpu = {key: value for key, value in cpu.items() if value is not None}
    return {key: value for key, value in (("cpu", cpu), ("memory", memory), ("pids", pids)) if value}


def _mount(mount: Mount) -> JsonObject:
    options = ["rbind", "ro" if mount.read_only else "rw", PROPAGATIONS[mount.propagation]]
    target = _target(mount)
    destination = f"/{target}" if target in USER_FILES else target
    return {"type": "bind", "source": mount.source, "destination": destination, "options": options}


def _target(mount: Mount) -> str:
    return posixpath.normpath(f"/{mount.target.lstrip('/')}")


def _namespace(of: str) -> JsonObject | None:
    if not of:
        return None
    if of == "host":
        return {"nsmode": "host"}
    # By path: joined by name, podman would not remove the one before the other.
    return {"nsmode": "path", "value": of} if of.startswith("/") else {"nsmode": "container", "value": of}


def event_labels(attributes: Mapping[str, str]) -> Mapping[str, str]:
    """Return the labels among an event's attributes."""
    own: Sequence[str] = ("containerExitCode", "image", "name", "podId")
    return {key: value for key, value in attributes.items() if key not in own}
