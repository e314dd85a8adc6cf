"""A ContainerSpec in Docker's words, and Docker's answers in ours. Pure."""

from collections.abc import Mapping

from edgekube.lib.clock import parse_time
from edgekube.lib.json_types import JsonObject
from edgekube.runtime.base import ContainerInfo, ContainerPhase, ImageInfo, InvalidContainerSpec
from edgekube.runtime.registry.reference import parse_reference
from edgekube.runtime.spec import ContainerSecurityContext, ContainerSpec, Mount, ResourceLimits

PREFIX = "docker.edgekube.io/"
OWNER, IMAGE, LOG_PATH, NETNS, HOSTNAME = (
    PREFIX + name for name in ("owner", "image", "log-path", "netns", "hostname")
)
"""Labels of this adapter. All are set on each container, or it would inherit those of its image."""
PHASES = {
    "created": ContainerPhase.CREATED,
    "running": ContainerPhase.RUNNING,
    "paused": ContainerPhase.PAUSED,
    "exited": ContainerPhase.EXITED,
    "removing": ContainerPhase.EXITED,
    "dead": ContainerPhase.EXITED,
}
PIDS = 2048
"""Processes of a container, as podman has it; Docker itself sets no limit."""
LOG_CONFIG = {"Type": "local", "Config": {"max-size": "2m", "max-file": "2", "compress": "false"}}
"""What Docker keeps of a log, for the time in which no agent copies it."""


def create_body(spec: ContainerSpec, *, owner: str, seccomp: str) -> JsonObject:
    """Return the body of POST /containers/create; `seccomp` is the profile's text. Raises InvalidContainerSpec."""
    own = {
        OWNER: owner,
        IMAGE: spec.image,
        LOG_PATH: str(spec.log_path),
        NETNS: spec.netns,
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
        "IpcMode": _namespace(spec.ipc_of) or "shareable",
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
        "Labels": {**spec.labels, **own},
        "WorkingDir": spec.working_dir,
        "User": spec.security.user,
        "Hostname": "" if spec.netns else spec.hostname,
        "OpenStdin": spec.stdin,
        "StdinOnce": spec.stdin_once,
        "Tty": spec.tty,
        "StopSignal": spec.stop_signal,
        "Healthcheck": {"Test": ["NONE"]},
        "HostConfig": host
        | resources(spec.limits)
        | {"PidsLimit": spec.limits.pids or PIDS}
        | _security(spec.security, seccomp),
    }


def helper_name(container_name: str) -> str:
    """Return the name of the container by which another enters its pod's network namespace."""
    return f"{container_name.lstrip('/')}_netns"


def resources(limits: ResourceLimits) -> JsonObject:
    """Return cgroup limits; null leaves one as it is. Swap equal to memory means none beside it."""
    return {
        "Memory": limits.memory,
        "MemorySwap": limits.memory,
        "CpuShares": limits.cpu_shares,
        "PidsLimit": limits.pids,
        "CpuQuota": limits.cpu_quota,
        "CpuPeriod": limits.cpu_quota and limits.cpu_period,
    }


def bind_mount(mount: Mount) -> JsonObject:
    """Return an entry of HostConfig.Mounts; raises InvalidContainerSpec."""
    if mount.image:
        raise InvalidContainerSpec(f'image volume "{mount.source}" needs podman; this node runs Docker')
    # Private is the default, but refused if named for a folder that contains Docker's own, such as /.
    options = {} if mount.propagation == "private" else {"Propagation": mount.propagation}
    return {
        "Type": "bind",
        "Source": mount.source,
        "Target": mount.target,
        "ReadOnly": mount.read_only,
        "BindOptions": options,
    }


def container_info(item: JsonObject) -> ContainerInfo:
    """Return the container of GET /containers/{id}/json."""
    state = item["State"]
    labels = item["Config"]["Labels"] or {}
    phase = PHASES.get(state["Status"], ContainerPhase.UNKNOWN)
    over = phase is ContainerPhase.EXITED
    return ContainerInfo(
        id=item["Id"],
        name=item["Name"].lstrip("/"),
        image=labels.get(IMAGE, ""),
        image_id=item["Image"].removeprefix("sha256:"),
        phase=phase,
        labels=callers_labels(labels),
        pid=state["Pid"],
        created_at=_seconds(item["Created"]),
        started_at=_seconds(state["StartedAt"]),
        finished_at=_seconds(state["FinishedAt"]) if over else 0.0,
        exit_code=state["ExitCode"] if over else 0,
        oom_killed=over and state["OOMKilled"],
        error=state["Error"],
        runtime="docker",
    )


def callers_labels(attributes: Mapping[str, str]) -> Mapping[str, str]:
    """Return labels without this adapter's, and without what Docker adds in events."""
    added = {"exitCode", "execDuration", "image", "name"}
    return {
        key: value for key, value in attributes.items() if not key.startswith(PREFIX) and key not in added
    }


def image_info(item: JsonObject) -> ImageInfo:
    """Return an image of GET /images/json or /images/{name}/json."""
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


def _security(security: ContainerSecurityContext, seccomp: str) -> JsonObject:
    options = {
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
        **({} if security.mask_proc else {"MaskedPaths": [], "ReadonlyPaths": []}),
    }


def _namespace(of: str) -> str:
    return of if of in {"", "host"} else f"container:{of}"


def _seconds(moment: str) -> float:
    """Return epoch seconds; 0 for Go's zero time."""
    return max(0.0, parse_time(moment))
