"""Converts a ContainerSpec to Docker API requests, and Docker's responses to runtime types.

The functions in this module do no I/O.
"""

from collections.abc import Mapping

from edgekube.host.runtime.base import ContainerInfo, ContainerPhase, ImageInfo, InvalidContainerSpec
from edgekube.host.runtime.kubernetes_defaults import TUN_MAJOR, TUN_MINOR, NodeDefaults
from edgekube.host.runtime.spec import ContainerSpec, Mount, ResourceLimits
from edgekube.lib.clock import parse_time
from edgekube.lib.json_types import JsonObject
from edgekube.lib.oci.reference import parse_reference

PREFIX = "docker.edgekube.io/"
OWNER_LABEL, IMAGE, LOG_PATH, NETNS, IPCNS, HOSTNAME = (
    PREFIX + name for name in ("owner", "image", "log-path", "netns", "ipcns", "hostname")
)
"""The labels that this backend uses internally.

All of them are set on every container, because a container would otherwise inherit their values from its
image.
"""
PHASES = {
    "created": ContainerPhase.CREATED,
    "running": ContainerPhase.RUNNING,
    "paused": ContainerPhase.PAUSED,
    "exited": ContainerPhase.EXITED,
    "removing": ContainerPhase.EXITED,
    "dead": ContainerPhase.EXITED,
}
LOG_CONFIG = {"Type": "local", "Config": {"max-size": "2m", "max-file": "2", "compress": "false"}}
"""Docker's own log retention settings. They cover periods in which no agent is copying the log."""


def create_body(spec: ContainerSpec, *, owner: str, seccomp: str, defaults: NodeDefaults) -> JsonObject:
    """Build the request body for POST /containers/create.

    Args:
        owner: The label value that marks the container as belonging to this node.
        seccomp: The contents of the seccomp profile, "unconfined", or "" for the default.

    Raises:
        InvalidContainerSpec: Docker does not support the specification.
    """
    ipcns = "" if spec.ipcns == "host" else spec.ipcns
    internal_labels = {
        OWNER_LABEL: owner,
        IMAGE: spec.image,
        LOG_PATH: str(spec.log_path),
        NETNS: spec.netns,
        IPCNS: ipcns,
        HOSTNAME: spec.hostname,
    }
    host = {
        "Mounts": [bind_mount(mount) for mount in spec.mounts],
        "Devices": [
            {"PathOnHost": each.source, "PathInContainer": each.target, "CgroupPermissions": each.permissions}
            for each in spec.devices
            if not each.is_cdi
        ],
        "DeviceRequests": [
            {"Driver": "cdi", "DeviceIDs": [each.source]} for each in spec.devices if each.is_cdi
        ],
        "NetworkMode": f"container:{helper_name(spec.name)}" if spec.netns else "host",
        "PidMode": _namespace(spec.pid_of),
        "IpcMode": f"container:{helper_name(spec.name)}" if ipcns else spec.ipcns or "private",
        "UTSMode": "" if spec.hostname else "host",
        "CgroupnsMode": defaults.cgroup_namespace(spec.security),
        "DeviceCgroupRules": [
            f"c {TUN_MAJOR}:{TUN_MINOR} rwm",
            *(f"c {each.device_major}:* rw" for each in spec.mounts if each.device_major is not None),
        ],
        "CgroupParent": spec.cgroup_parent,
        "OomScoreAdj": spec.limits.oom_score_adj,
        "Runtime": spec.handler,
        "LogConfig": LOG_CONFIG,
        "Init": False,
        "UsernsMode": "host",
    }
    return {
        "Image": spec.image_id or spec.image,
        "Entrypoint": spec.command or None,
        "Cmd": spec.args or None,
        "Env": [f"{name}={value}" for name, value in spec.env.items()],
        "Labels": {**spec.labels, **internal_labels},
        "WorkingDir": spec.working_dir,
        "User": spec.security.user,
        "Hostname": "" if spec.netns else spec.hostname,
        "OpenStdin": spec.stdin,
        "StdinOnce": spec.stdin_once,
        "Tty": spec.tty,
        "StopSignal": spec.stop_signal,
        "Healthcheck": {"Test": ["NONE"]},
        "HostConfig": host | resources(spec.limits) | _security(spec, seccomp, defaults),
    }


def helper_name(container_name: str) -> str:
    """Return the name of the helper container that a container uses to join its pod's namespaces."""
    return f"{container_name.lstrip('/')}_netns"


def resources(limits: ResourceLimits) -> JsonObject:
    """Convert cgroup limits to Docker's fields. A null field leaves that limit unchanged.

    MemorySwap is set equal to Memory, which disables swap.
    """
    return {
        "Memory": limits.memory,
        "MemorySwap": limits.memory,
        "CpuShares": limits.cpu_shares,
        "PidsLimit": limits.pids,
        "CpuQuota": limits.cpu_quota,
        "CpuPeriod": limits.cpu_quota and limits.cpu_period,
    }


def bind_mount(mount: Mount) -> JsonObject:
    """Build an entry of HostConfig.Mounts. Raise InvalidContainerSpec for a mount that needs podman."""
    if mount.image:
        raise InvalidContainerSpec(f'image volume "{mount.source}" needs podman; this node runs Docker')
    if mount.restrictions:
        flags = ", ".join(mount.restrictions)
        raise InvalidContainerSpec(
            f'the volume at "{mount.target}" has the mount options {flags}, which Docker cannot apply. '
            "Remove them from the PersistentVolume, and set them for the disk in /etc/fstab"
        )
    # "private" is the default. Docker rejects it as an explicit option for a directory that contains Docker's
    # data directory, such as /.
    options = {} if mount.propagation == "private" else {"Propagation": mount.propagation}
    return {
        "Type": "bind",
        "Source": mount.source,
        "Target": mount.target,
        "ReadOnly": mount.read_only,
        "BindOptions": options,
    }


def container_info(item: JsonObject) -> ContainerInfo:
    """Convert the response of GET /containers/{id}/json to a ContainerInfo."""
    state = item["State"]
    labels = item["Config"]["Labels"] or {}
    phase = PHASES.get(state["Status"], ContainerPhase.UNKNOWN)
    has_exited = phase is ContainerPhase.EXITED
    return ContainerInfo(
        id=item["Id"],
        name=item["Name"].lstrip("/"),
        image=labels.get(IMAGE, ""),
        image_id=item["Image"].removeprefix("sha256:"),
        phase=phase,
        labels=strip_internal_labels(labels),
        pid=state["Pid"],
        created_at=_seconds(item["Created"]),
        started_at=_seconds(state["StartedAt"]),
        finished_at=_seconds(state["FinishedAt"]) if has_exited else 0.0,
        exit_code=state["ExitCode"] if has_exited else 0,
        oom_killed=has_exited and state["OOMKilled"],
        error=state["Error"],
        runtime="docker",
    )


def strip_internal_labels(attributes: Mapping[str, str]) -> Mapping[str, str]:
    """Return a container's labels without this backend's own labels and Docker's event attributes."""
    added = {"exitCode", "execDuration", "image", "name"}
    return {
        key: value for key, value in attributes.items() if not key.startswith(PREFIX) and key not in added
    }


def image_info(item: JsonObject) -> ImageInfo:
    """Convert an image from GET /images/json or GET /images/{name}/json to an ImageInfo."""
    config = item.get("Config") or {}
    names, digests = (
        tuple(parse_reference(name).exact for name in item.get(key) or () if "<none>" not in name)
        for key in ("RepoTags", "RepoDigests")
    )
    return ImageInfo(
        id=item["Id"].removeprefix("sha256:"),
        names=names,
        digests=digests,
        size=item["Size"],
        architecture=item.get("Architecture") or "",
        user=config.get("User") or "",
        label_bytes=sum(len(name) + len(value) for name, value in (config.get("Labels") or {}).items()),
    )


def _security(spec: ContainerSpec, seccomp: str, defaults: NodeDefaults) -> JsonObject:
    security = spec.security
    options = {
        # This is the default SELinux type. Without a label, Docker would copy the label of the helper
        # container that provides the IPC namespace, which does not exist yet.
        "label": "" if security.privileged else "type:container_t",
        "seccomp": seccomp,
        "apparmor": security.apparmor,
        "no-new-privileges": "true" if security.no_new_privileges else "",
    }
    return {
        "GroupAdd": list(map(str, security.groups)),
        "Privileged": security.privileged,
        "ReadonlyRootfs": security.read_only_root,
        "CapAdd": security.cap_add,
        "CapDrop": security.cap_drop,
        "Sysctls": dict(security.sysctls),
        "SecurityOpt": [f"{name}={value}" for name, value in options.items() if value],
        **(
            {"MaskedPaths": defaults.masks(spec)}
            if security.mask_proc and not security.privileged
            else {"MaskedPaths": [], "ReadonlyPaths": []}
        ),
    }


def _namespace(target: str) -> str:
    return target if target in {"", "host"} else f"container:{target}"


def _seconds(timestamp: str) -> float:
    """Convert a timestamp to seconds since the epoch. Go's zero time becomes 0."""
    return max(0.0, parse_time(timestamp))
