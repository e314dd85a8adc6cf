"""Configuration of the kubelet."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from edgekube.node.common.eviction_settings import EvictionSettings

MOUNT_RECORDS = "network-volumes"


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageGcSettings:
    """Image garbage collection thresholds in percent of the disk, ages in seconds (kubelet's imageGC… settings)."""

    high: int = 85
    """Disk usage above which images are removed; 100 disables it."""
    low: int = 80
    """Disk usage down to which images are removed."""
    min_age: float = 120.0
    max_age: float = 0.0
    """How long an image may be unused; 0: for ever."""
    pinned: tuple[str, ...] = ()
    """Names (with * as a wildcard) that are never removed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KubeletConfig:
    """Settings; times in seconds, sizes in bytes, quantities as Kubernetes writes them."""

    node_name: str
    node_ip: str
    """The node's address when the agent starts. `NetworkState` has the current addresses."""
    other_ip: str = ""
    """The node's address of the other IP family, in dual-stack clusters."""
    data_dir: Path
    """Holds `pods/` (logs, volumes) and `images/` (archives to load)."""
    run_dir: Path | None = None
    """Holds what need not survive a reboot (best a tmpfs, to spare flash); None: `data_dir`."""
    cluster_dns: tuple[str, ...] = ()
    cluster_domain: str = "cluster.local"
    cgroup_root: str = "/edgekube"
    """Cgroup under which pods' cgroups are made; "" leaves the choice to the runtime."""
    cgroup_mount: Path = Path("/sys/fs/cgroup")
    resolv_conf: Path = Path("/etc/resolv.conf")
    """The node's own resolver file, for dnsPolicy Default."""
    upstream_resolv_confs: tuple[Path, ...] = (
        Path("/run/systemd/resolve/resolv.conf"),
        Path("/run/NetworkManager/no-stub-resolv.conf"),
        Path("/run/dnsmasq/resolv.conf"),
    )
    """Where resolvers that listen on loopback name the servers that they ask."""
    max_pods: int = 110
    kube_reserved: Mapping[str, str] = field(default_factory=dict)
    """Subtracted from capacity to give allocatable: cpu, memory, ephemeral-storage."""
    system_reserved: Mapping[str, str] = field(default_factory=dict)
    eviction: EvictionSettings = field(default_factory=EvictionSettings)
    image_gc: ImageGcSettings = field(default_factory=ImageGcSettings)
    manifests: Path | None = None
    """The folder with static pods' files; None: `manifests` below `data_dir`."""
    annotations: Mapping[str, str] = field(default_factory=dict)
    labels: Mapping[str, str] = field(default_factory=dict)
    taints: tuple[tuple[str, str, str], ...] = ()
    """Key, value and effect of those that the Node gets when it is new."""
    unsafe_sysctls: tuple[str, ...] = ()
    """Sysctls that pods may set besides the safe ones; a pattern ends in *."""
    pod_logs_dir: Path | None = None
    """Where log collectors look, /var/log/pods, with `containers` beside it; None: logs stay in pods' folders."""
    root_dir: Path | None = None
    """Where plug-ins look for the kubelet, /var/lib/kubelet; None: no plug-ins."""
    system_pods: tuple[str, ...] = ()
    """Parts of the agent that are shown as pods."""
    port: int = 0
    """Where the kubelet's API is served; 0: nowhere."""
    service_cidr: str = ""
    kubelet_version: str = "v1.37.0+edgekube"
    relist_period: float = 60.0
    status_period: float = 300.0
    stats_period: float = 15.0
    log_max_bytes: int = 10 << 20
    log_max_files: int = 5
    log_period: float = 10.0
    """How often log sizes are looked at."""

    @property
    def pods_dir(self) -> Path:
        """Where pods' folders are."""
        return self.data_dir / "pods"

    @property
    def summary_file(self) -> Path:
        """The newest resource usage, for the process that serves `port`."""
        return (self.run_dir or self.data_dir) / "summary.json"

    @property
    def mounts_dir(self) -> Path:
        """Below which network volumes are mounted."""
        return self.root_dir or self.data_dir / "kubelet"

    @property
    def mount_records_dir(self) -> Path:
        """Where it is kept which network volumes are mounted."""
        return self.data_dir / MOUNT_RECORDS

    @property
    def seccomp_dir(self) -> Path:
        """Where localhost seccomp profiles are."""
        return self.data_dir / "seccomp"

    @property
    def status_dir(self) -> Path:
        """Where pods' last statuses are kept."""
        return (self.run_dir or self.data_dir) / "pod-status"

    @property
    def sub_paths_dir(self) -> Path:
        """Where parts of volumes are mounted for containers."""
        return (self.run_dir or self.data_dir) / "sub-paths"

    @property
    def pulled_images(self) -> Path:
        """Where it is kept which images came from a registry."""
        return self.data_dir / "pulled-images.json"

    @property
    def manifests_dir(self) -> Path:
        """Where static pods' files are."""
        return self.manifests or self.data_dir / "manifests"

    @property
    def images_dir(self) -> Path:
        """The folder with the archives of imported images."""
        return self.data_dir / "images"

    @property
    def imported_images(self) -> Path:
        """The file that records which archives were loaded, and the IDs of their images."""
        return self.data_dir / "imported-images.json"
