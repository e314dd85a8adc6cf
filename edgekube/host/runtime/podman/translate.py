"""Converts a ContainerSpec to podman API requests, and podman's responses to runtime types.

Create requests use the format of libpod's SpecGenerator. The functions in this module do no I/O.
"""

import posixpath
import re
import signal
from collections.abc import Iterator, Mapping
from pathlib import Path

from edgekube.api.edge.pushed_images import PUSHED_HOST
from edgekube.host.runtime.base import HANDLER_LABEL, ContainerInfo, ContainerPhase, ImageInfo
from edgekube.host.runtime.kubernetes_defaults import TUN_MAJOR, TUN_MINOR, NodeDefaults
from edgekube.host.runtime.podman.private_files.conmon import LEAVE_STDIN_OPEN
from edgekube.host.runtime.podman.private_files.event_log import PodmanEvent
from edgekube.host.runtime.spec import ContainerSpec, Mount, ResourceLimits
from edgekube.lib.clock import parse_time
from edgekube.lib.json_types import JsonObject
from edgekube.lib.oci.reference import DIGEST_TAG_PREFIX, is_temporary_name, parse_reference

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
RUNTIME_ANNOTATIONS = (
    "run.oci.",
    "org.systemd.property.",
    "org.criu.",
    "module.wasm.",
    "dev.gvisor.",
    "io.kubernetes.cri.sandbox",
    "io.kubernetes.cri-o.Sandbox",
    "io.containers.trace-syscall",
)
"""Prefixes of annotations that configure crun, runc, gVisor or OCI hooks.

They can replace the seccomp filter, refer to files and sockets on the host, or join another pod's sandbox.
"""
USER_FILES = ("/etc", "/etc/passwd", "/etc/group")
"""If a mount target is spelled exactly like one of these, podman reads users from the mount.

It does so as root and follows symbolic links on the node.
"""
MAX_IMAGE_VOLUMES = 32
"""The maximum number of volumes that an image may declare.

Each volume takes one of the 2,048 locks that podman has for all volumes and containers.
"""
MAX_USER_LENGTH = 256
HEALTH_CHECK_TIMEOUT_NANOSECONDS = 1_000_000_000
PODMAN_VARIABLES = ("container", "TERM")
"""The environment variables that podman sets in every container, but containerd does not."""
PODMAN_MASKED_PATHS = ("/sys/dev/block", "/sys/fs/selinux")
"""The paths that podman hides, but Kubernetes does not. For example, lsblk(8) reads /sys/dev/block."""
PROPAGATIONS = {"private": "rprivate", "rslave": "rslave", "rshared": "rshared"}


def create_body(spec: ContainerSpec, defaults: NodeDefaults) -> JsonObject:
    """Return the JSON body for podman's POST /containers/create request.

    The body overrides each of podman's defaults that differs from Kubernetes, as far as the API allows.
    """
    # Podman 4.3 ignores the devices of a privileged container, which needs no permission to open them.
    bound = [device for device in spec.devices if spec.security.privileged and not device.is_cdi]
    mounts = (*spec.mounts, *(Mount(source=device.source, target=device.target) for device in bound))
    body: JsonObject = {
        "name": spec.name,
        "image": spec.image_id or spec.image,
        "env": dict(spec.env),
        "unsetenv": list(PODMAN_VARIABLES),
        "labels": dict(spec.labels) | ({HANDLER_LABEL: spec.handler} if spec.handler else {}),
        "mounts": [_mount(mount) for mount in mounts if not mount.image],
        "image_volumes": [{"source": m.source, "destination": m.target} for m in spec.mounts if m.image],
        "devices": [
            {"path": d.source if d.is_cdi else f"{d.source}:{d.target}:{d.permissions}"}
            for d in spec.devices
            if d not in bound
        ],
        "device_cgroup_rule": [
            {"allow": True, "type": "c", "major": TUN_MAJOR, "minor": TUN_MINOR, "access": "rwm"},
            *(
                {"allow": True, "type": "c", "major": mount.device_major, "access": "rw"}
                for mount in spec.mounts
                if mount.device_major is not None
            ),
        ],
        "stdin": spec.stdin,
        "terminal": spec.tty,
        "netns": {"nsmode": "path", "value": spec.netns} if spec.netns else {"nsmode": "host"},
        "cgroupns": {"nsmode": defaults.cgroup_namespace(spec.security)},
        "create_working_dir": True,
        "umask": "0022",
        # Otherwise unmounting a container's root syncs the whole disk. No writable layer is used after a
        # reboot, so it does not have to be durable. Volumes are separate mounts and are not affected.
        "volatile": True,
        "log_configuration": {"driver": "k8s-file", "path": str(spec.log_path)},
        # Kubernetes has its own probes, and does not give special treatment to containers that run systemd.
        # Podman 5.4 refuses to update a container whose health check has no timeout, even if it is disabled.
        "healthconfig": {"Test": ["NONE"], "Timeout": HEALTH_CHECK_TIMEOUT_NANOSECONDS},
        "systemd": "false",
        "httpproxy": False,
        # For an unknown user, podman would add an entry to /etc/passwd.
        "manage_password": False,
        "resource_limits": {
            **oci_resources(spec.limits),
            **({"unified": dict(defaults.cgroup_files)} if defaults.cgroup_files else {}),
        },
        **_process(spec),
        **_security(spec, defaults),
    }
    optional: JsonObject = {
        "work_dir": spec.working_dir,
        "hostname": "" if spec.utsns else spec.hostname,
        "utsns": _namespace(spec.utsns if spec.hostname else "host"),
        "cgroup_parent": spec.cgroup_parent,
        "pidns": _namespace(spec.pid_of),
        "ipcns": _namespace(spec.ipcns),
        "stop_signal": signal_number(spec.stop_signal) if spec.stop_signal else 0,
        "oom_score_adj": spec.limits.oom_score_adj,
        "annotations": {LEAVE_STDIN_OPEN: "true"} if spec.stdin and not spec.stdin_once else {},
    }
    return body | {key: value for key, value in optional.items() if value}


def signal_number(name: str) -> int:
    """Return the number of a signal such as "SIGTERM", "TERM", "15", "SIGRTMIN+3" or "SIGRTMAX-1".

    Raises:
        ValueError: The signal is unknown.
    """
    if name.isdigit():
        return int(name)
    base, *offset = re.split(r"(?=[+-])", name.upper().removeprefix("SIG"), maxsplit=1)
    try:
        return signal.Signals[f"SIG{base}"].value + sum(map(int, offset))
    except KeyError as error:
        raise ValueError(f"unknown signal {name}") from error


def info_from_list(item: JsonObject) -> ContainerInfo:
    """Convert an item from GET /containers/json to a ContainerInfo."""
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
    )


def info_from_inspect(item: JsonObject) -> ContainerInfo:
    """Convert the response of GET /containers/{id}/json to a ContainerInfo."""
    state = item["State"]
    phase = PHASES.get(state["Status"], ContainerPhase.UNKNOWN)
    has_exited = phase is ContainerPhase.EXITED
    return ContainerInfo(
        id=item["Id"],
        name=item["Name"],
        image=item["ImageName"],
        image_id=item["Image"],
        phase=phase,
        labels=item["Config"]["Labels"] or {},
        pid=state["Pid"],
        created_at=seconds(item["Created"]),
        # Use whole seconds, so that the times match those in the container list.
        started_at=float(int(seconds(state["StartedAt"]))),
        finished_at=float(int(seconds(state["FinishedAt"]))) if has_exited else 0.0,
        exit_code=state["ExitCode"] if has_exited else 0,
        oom_killed=bool(state["OOMKilled"]),
        error=state["Error"] or "",
    )


def cgroup_path(parent: str, container: str) -> str:
    """Return the path of the cgroup that podman creates for a container."""
    return f"{parent or '/libpod_parent'}/libpod-{container}"


def cgroup_of(item: JsonObject) -> str:
    """Return the cgroup path of a container, given its inspect response."""
    default_path = cgroup_path(item["HostConfig"]["CgroupParent"], item["Id"])
    # Podman reports the cgroup of the main process, if there is one. That process may have moved to a child
    # cgroup.
    reported_path = str(item["State"].get("CgroupPath") or default_path)
    return default_path if reported_path.startswith(default_path) else reported_path


def writable_folders(item: JsonObject) -> list[Path]:
    """Return a container's writable layer and its image's volumes, given its inspect response."""
    layer = (item["GraphDriver"].get("Data") or {}).get("UpperDir")
    volumes = [mount["Source"] for mount in item["Mounts"] or () if mount["Type"] == "volume"]
    return [Path(folder) for folder in (layer, *volumes) if folder]


def image(item: JsonObject) -> ImageInfo:
    """Convert an image from GET /images/json or GET /images/{name}/json to an ImageInfo.

    Images from the list endpoint have no user.
    """
    names = item.get("RepoTags") or item.get("Names") or item.get("NamesHistory") or ()
    # Podman lists the digests of the index and of this architecture's manifest in alphabetical order.
    pulled = f"@{item.get('Digest')}"
    digests = sorted(item.get("RepoDigests") or (), key=lambda each: not each.endswith(pulled))
    # The manifest of a pulled image is the agent's own. Reserved tags hold the registry's digests.
    tagged = {name: parse_reference(name).as_digest for name in names if f":{DIGEST_TAG_PREFIX}" in name}
    repositories = {each.repository for each in tagged.values()}
    others = (each for each in digests if each.partition("@")[0] not in repositories)
    return ImageInfo(
        id=item["Id"].removeprefix("sha256:"),
        names=tuple(name for name in names if name not in tagged),
        digests=(*(each.exact for each in tagged.values()), *others),
        size=item["Size"],
        memory_bytes=item.get("MemoryBytes", 0),
        architecture=item.get("Architecture") or "",
        # A longer user makes the image unsafe, and must not stay in the agent's memory.
        user=(item.get("User") or (item.get("Config") or {}).get("User") or "")[:MAX_USER_LENGTH],
        is_pulled=bool(tagged)
        or any(is_temporary_name(name) or name.startswith(f"{PUSHED_HOST}/") for name in names),
        label_bytes=sum(len(name) + len(value) for name, value in (item.get("Labels") or {}).items()),
        unsafe=next(_unsafe_settings(item), ""),
    )


def _unsafe_settings(item: JsonObject) -> Iterator[str]:
    """Yield a description of each unsafe setting in an image's configuration.

    Podman would apply these settings as if the node's administrator had set them. For example, if the image
    declares an environment variable without a value, podman copies the value from the node's environment.
    """
    for entry in (item.get("Config") or {}).get("Env") or ():
        # Podman treats these like `--env NAME` and `--env 'PREFIX*'`, which copy variables from the host.
        if "=" not in entry:
            yield (
                f"the environment variable {entry[:60]!r} without a value (podman would copy the "
                "value from the node)"
            )
    if len((item.get("Config") or {}).get("Volumes") or ()) > MAX_IMAGE_VOLUMES:
        yield f"more than {MAX_IMAGE_VOLUMES} volumes"
    if len(item.get("User") or "") > MAX_USER_LENGTH:
        yield f"a user of more than {MAX_USER_LENGTH} characters"
    for name in item.get("Labels") or ():
        # A container inherits its image's labels, and the agent keeps its own state in labels.
        if name.startswith("edgekube.io/"):
            yield f"the reserved label {name[:60]!r}"
    for name in item.get("Annotations") or ():
        if name.startswith(RUNTIME_ANNOTATIONS):
            yield f"the annotation {name[:60]!r}, which configures the container runtime"


def seconds(timestamp: str | float) -> float:
    """Convert a timestamp to seconds since the epoch, with microsecond precision.

    Go's zero time (year 1) becomes 0.
    """
    return max(0.0, parse_time(timestamp) if isinstance(timestamp, str) else float(timestamp))


def _process(spec: ContainerSpec) -> JsonObject:
    # With an explicit entrypoint, podman ignores the image's CMD, as Kubernetes requires.
    entrypoint: JsonObject = {"entrypoint": list(spec.command)} if spec.command else {}
    return entrypoint | ({"command": list(spec.args)} if spec.args else {})


def _security(spec: ContainerSpec, defaults: NodeDefaults) -> JsonObject:
    security = spec.security
    desired: JsonObject = {
        "user": security.user,
        "groups": [str(group) for group in security.groups],
        "privileged": security.privileged,
        "read_only_filesystem": security.read_only_root,
        "no_new_privileges": security.no_new_privileges,
        "cap_add": list(security.cap_add),
        "cap_drop": list(security.cap_drop),
        # Podman would apply the default profile of containers.conf even to a privileged container.
        "seccomp_profile_path": security.seccomp or ("unconfined" if security.privileged else ""),
        "apparmor_profile": security.apparmor,
        "sysctl": dict(security.sysctls),
        "mask": list(defaults.masks(spec)),
        # Unmasking "ALL" would also make the cgroup file system writable.
        "unmask": [
            *PODMAN_MASKED_PATHS,
            *(mount.target for mount in spec.mounts if mount.replaces_mask),
            *(() if security.mask_proc else ("/proc/*", *defaults.masked_paths)),
        ],
    }
    return {key: value for key, value in desired.items() if value}


def oci_resources(limits: ResourceLimits) -> JsonObject:
    """Return limits in the OCI LinuxResources format, which podman, crun and runc all accept."""
    cpu = {"shares": limits.cpu_shares, "quota": limits.cpu_quota}
    if limits.cpu_quota is not None:
        cpu["period"] = limits.cpu_period
    # Setting swap equal to memory disables swap (NoSwap in Kubernetes).
    memory = {} if limits.memory is None else {"limit": limits.memory, "swap": limits.memory}
    pids = {} if limits.pids is None else {"limit": limits.pids}
    cpu = {key: value for key, value in cpu.items() if value is not None}
    return {key: value for key, value in (("cpu", cpu), ("memory", memory), ("pids", pids)) if value}


def _mount(mount: Mount) -> JsonObject:
    options = [
        "rbind",
        "ro" if mount.read_only else "rw",
        PROPAGATIONS[mount.propagation],
        *mount.restrictions,
    ]
    target = _target(mount)
    destination = f"/{target}" if target in USER_FILES else target
    return {"type": "bind", "source": mount.source, "destination": destination, "options": options}


def _target(mount: Mount) -> str:
    return posixpath.normpath(f"/{mount.target.lstrip('/')}")


def _namespace(target: str) -> JsonObject | None:
    if not target:
        return None
    if target == "host":
        return {"nsmode": "host"}
    # Prefer joining by path. If a namespace is joined by name, podman refuses to remove its owner first.
    return (
        {"nsmode": "path", "value": target}
        if target.startswith("/")
        else {"nsmode": "container", "value": target}
    )


def event_from_stream(item: JsonObject) -> PodmanEvent:
    """Convert a line of GET /events. The labels exclude the attributes that podman adds."""
    action = item.get("Action", "")
    attributes = item["Actor"]["Attributes"]
    # In other events, this attribute could be a label that the image's author has set.
    code = int(attributes.get("containerExitCode") or 0) if action == "died" else 0
    added_by_podman = ("containerExitCode", "image", "name", "podId")
    labels = {key: value for key, value in attributes.items() if key not in added_by_podman}
    return PodmanEvent(kind="container", action=action, id=item["Actor"]["ID"], labels=labels, exit_code=code)
