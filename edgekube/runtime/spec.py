"""What a container is created from: its process, mounts, devices, limits and confinement."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True, slots=True, kw_only=True)
class Mount:
    """A bind mount; `propagation` is private, rslave or rshared. With `image`, `source` is an image reference."""

    source: str
    target: str
    read_only: bool = False
    propagation: str = "private"
    image: bool = False
    """Mount an image's files, read only (KEP-4639)."""
    sub_path: str = ""
    """Folder or file within the image; "" for all of it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Device:
    """A device node passed to a container."""

    source: str
    target: str
    permissions: str = "rwm"
    is_cdi: bool = False
    """`source` names a device in the files of /etc/cdi and /var/run/cdi (Container Device Interface)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ResourceLimits:
    """Cgroup limits; None is unlimited. Memory in bytes, cpu quota in µs of each `cpu_period` µs."""

    memory: int | None = None
    cpu_shares: int | None = None
    cpu_quota: int | None = None
    cpu_period: int = 100_000
    pids: int | None = None
    oom_score_adj: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerSecurityContext:
    """User, capabilities and confinement of the process. `user` is "uid[:gid]" or a name, "" the image's own."""

    user: str = ""
    groups: tuple[int, ...] = ()
    prefers_login_group: bool = False
    """The gid in `user` is only for a user that the image's /etc/passwd does not know."""
    privileged: bool = False
    read_only_root: bool = False
    no_new_privileges: bool = False
    cap_add: tuple[str, ...] = ()
    cap_drop: tuple[str, ...] = ()
    seccomp: str = ""
    """"" the runtime's default, "unconfined", or a profile's path."""
    apparmor: str = ""
    """"" the runtime's default, "unconfined", or the name of a loaded profile."""
    sysctls: Mapping[str, str] = field(default_factory=dict)
    mask_proc: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerSpec:
    """A container to create. `command` replaces the image's entrypoint, `args` its cmd; None keeps them."""

    name: str
    image: str
    image_id: str = ""
    """The very image that was checked, should a pull give its name to another meanwhile."""
    command: tuple[str, ...] | None = None
    args: tuple[str, ...] | None = None
    env: Mapping[str, str] = field(default_factory=dict)
    working_dir: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    mounts: tuple[Mount, ...] = ()
    devices: tuple[Device, ...] = ()
    limits: ResourceLimits = ResourceLimits()
    security: ContainerSecurityContext = ContainerSecurityContext()
    stdin: bool = False
    stdin_once: bool = False
    tty: bool = False
    netns: str = ""
    """Path of the network namespace to join; "" is the host's (the node's) own."""
    pid_of: str = ""
    """Container id whose PID namespace to share; "host" for the node's; "" an own one."""
    ipc_of: str = ""
    hostname: str = ""
    cgroup_parent: str = ""
    log_path: Path
    """Where stdout and stderr go, in CRI log format (`<RFC3339Nano> stdout|stderr F|P <line>`)."""
    stop_signal: str = ""
    handler: str = ""
    """Name of the OCI runtime that is to run it; "" whichever there is, and any other is refused."""
