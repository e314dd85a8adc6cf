"""Defines the specification of a container: its process, mounts, devices, limits and security settings."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True, slots=True, kw_only=True)
class Mount:
    """A bind mount. `propagation` is "private", "rslave" or "rshared"."""

    source: str
    target: str
    read_only: bool = False
    restrictions: tuple[str, ...] = ()
    """Any of the mount flags "nodev", "noexec" and "nosuid". A runtime applies them or refuses the mount."""
    propagation: str = "private"
    image: bool = False
    """If true, `source` is an image reference, and the image's files are mounted read-only (KEP-4639)."""
    sub_path: str = ""
    """The directory or file within the image to mount, or "" for the whole image."""
    replaces_mask: bool = False
    """If true, the mount hides the masked path `target`, and the runtime does not cover it with a mask."""
    device_major: int | None = None
    """The major number of the character devices in `source` that the container may read and write.

    Unlike a `Device`, this includes the devices that appear after the container has started.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class Device:
    """A device node passed to a container."""

    source: str
    target: str
    permissions: str = "rwm"
    is_cdi: bool = False
    """If true, `source` names a Container Device Interface (CDI) device that is defined in /etc/cdi or
    /var/run/cdi.
    """
    links: tuple[str, ...] = ()
    """The names of symbolic links to `target` to create in the container's /dev. Docker cannot do that."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ResourceLimits:
    """The cgroup limits of a container. None means unlimited.

    `memory` is in bytes. `cpu_quota` is the number of microseconds of CPU time allowed in each period of
    `cpu_period` microseconds.
    """

    memory: int | None = None
    cpu_shares: int | None = None
    cpu_quota: int | None = None
    cpu_period: int = 100_000
    pids: int | None = None
    oom_score_adj: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerSecurityContext:
    """The user, capabilities and security profiles of a container's process.

    `user` is "uid[:gid]" or a user name. An empty string selects the image's user.
    """

    user: str = ""
    groups: tuple[int, ...] = ()
    prefers_login_group: bool = False
    """If true, the GID in `user` applies only if the user is not in the image's /etc/passwd."""
    has_image_groups: bool = True
    """If true, the process is also a member of the groups that list its user in the image's /etc/group."""
    privileged: bool = False
    read_only_root: bool = False
    no_new_privileges: bool = False
    cap_add: tuple[str, ...] = ()
    cap_drop: tuple[str, ...] = ()
    seccomp: str = ""
    """The path of a seccomp profile, "unconfined", or "" for the runtime's default."""
    apparmor: str = ""
    """The name of a loaded AppArmor profile, "unconfined", or "" for the runtime's default."""
    sysctls: Mapping[str, str] = field(default_factory=dict)
    mask_proc: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerSpec:
    """The specification of a container to create.

    `command` replaces the image's ENTRYPOINT and `args` replaces its CMD. None keeps the image's value.
    """

    name: str
    image: str
    image_id: str = ""
    """The ID of the image that was checked.

    It pins the image in case a pull moves the name to another image.
    """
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
    """The path of the network namespace to join, or "" for the host's network namespace."""
    pid_of: str = ""
    """The ID of the container whose PID namespace to share, "host" for the host's, or "" for a private one.
    """
    ipcns: str = ""
    """The path of the IPC namespace to join, "host" for the host's, or "" for a private one."""
    utsns: str = ""
    """The path of a UTS namespace to join, in which `hostname` is already set, or "" for a private one."""
    hostname: str = ""
    """The hostname and the default value of HOSTNAME. If it is "", the host's UTS namespace is used."""
    cgroup_parent: str = ""
    log_path: Path
    """The file that receives stdout and stderr in the CRI log format (`<RFC3339Nano> stdout|stderr F|P
    <line>`).
    """
    stop_signal: str = ""
    handler: str = ""
    """The name of the OCI runtime to use, or "" for the default.

    A runtime that the node does not have is rejected.
    """
