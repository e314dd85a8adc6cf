"""Configuration of the kubelet."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from edgekube import __version__
from edgekube.api.edge import node_ssh
from edgekube.config.eviction_settings import EvictionSettings
from edgekube.lib.version import package_version

POD_LOGS_DIR = Path("/var/log/pods")
MOUNT_RECORDS = "network-volumes"
PODS = "pods"


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageGcSettings:
    """Thresholds for image garbage collection, like the kubelet's imageGC settings.

    Disk usage is in percent, and ages are in seconds.
    """

    high: int = 85
    """The disk usage above which images are removed. A value of 100 disables the check."""
    low: int = 80
    """The disk usage at which image removal stops."""
    min_age: float = 120.0
    max_age: float = 0.0
    """The time that an image may stay unused before it is removed. Zero means no limit."""
    pinned: tuple[str, ...] = ()
    """Names of images that are never removed. A name can contain * as a wildcard."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KubeletConfig:
    """The settings of the kubelet.

    Durations are in seconds, sizes are in bytes, and quantities are in Kubernetes notation.
    """

    node_name: str
    node_ip: str
    """The node's address when the agent starts. `NetworkState` has the current addresses."""
    other_ip: str = ""
    """The node's address of the other IP family, in dual-stack clusters."""
    data_dir: Path
    """The directory that contains `pods/` (logs and volumes) and `images/` (archives to import)."""
    run_dir: Path | None = None
    """The directory for files that need not survive a reboot. If it is None, `data_dir` is used.

    A tmpfs is best, because it avoids flash writes.
    """
    cluster_dns: tuple[str, ...] = ()
    cluster_domain: str = "cluster.local"
    cgroup_root: str = "/edgekube"
    """The parent cgroup of all pod cgroups. If it is "", the container runtime chooses one."""
    cgroup_mount: Path = Path("/sys/fs/cgroup")
    resolv_conf: Path = Path("/etc/resolv.conf")
    """The node's resolv.conf, which pods with dnsPolicy Default use."""
    upstream_resolv_confs: tuple[Path, ...] = (
        Path("/run/systemd/resolve/resolv.conf"),
        Path("/run/NetworkManager/no-stub-resolv.conf"),
        Path("/run/dnsmasq/resolv.conf"),
    )
    """The files in which local stub resolvers list their upstream DNS servers."""
    hosts_file: Path = Path("/etc/hosts")
    """The node's hosts file, which hostNetwork pods inherit."""
    max_pods: int = 110
    pod_max_pids: int = -1
    """The maximum number of processes and threads in each pod. Zero or less means no limit."""
    seccomp_default: bool = False
    """Whether containers without a seccomp profile get RuntimeDefault instead of running unconfined."""
    kube_reserved: Mapping[str, str] = field(default_factory=dict)
    """The cpu, memory and ephemeral-storage to subtract from the capacity to get the allocatable resources.
    """
    system_reserved: Mapping[str, str] = field(default_factory=dict)
    eviction: EvictionSettings = field(default_factory=EvictionSettings)
    image_gc: ImageGcSettings = field(default_factory=ImageGcSettings)
    manifests: Path | None = None
    """The directory of static pod manifests. If it is None, `manifests` in `data_dir` is used."""
    annotations: Mapping[str, str] = field(default_factory=dict)
    labels: Mapping[str, str] = field(default_factory=dict)
    taints: tuple[tuple[str, str, str], ...] = ()
    """The taints that the Node gets when it first registers, each as (key, value, effect)."""
    cloud_provider: str = ""
    """The value "external" if a vendor's cloud controller manager must initialize the Node."""
    unsafe_sysctls: tuple[str, ...] = ()
    """Sysctls that pods may set in addition to the safe ones. An entry that ends in * matches a prefix."""
    pod_logs_dir: Path | None = None
    """The directory that log collectors read, normally /var/log/pods, with `containers` next to it.

    If it is None, logs stay in each pod's directory.
    """
    root_dir: Path | None = None
    """The directory in which plugins expect the kubelet, normally /var/lib/kubelet. None disables plugins."""
    system_pods: tuple[str, ...] = ()
    """The components of the agent that are displayed as pods."""
    port: int = 0
    """The TCP port of the kubelet API. Zero disables the API."""
    allowed_cidrs: tuple[str, ...] = ()
    """The CIDRs that may connect to the kubelet API in addition to the pods and the nodes."""
    ssh_ports: tuple[int, ...] = (node_ssh.DEFAULT_PORT,)
    """The loopback ports that API users can reach through the subresource `nodes/ssh`."""
    ssh_host_key_dir: Path = Path("/etc/ssh")
    edgekube_version: str = field(default_factory=lambda: package_version() or __version__)
    kubelet_version: str = "v1.37.0+edgekube"
    relist_period: float = 60.0
    status_period: float = 300.0
    stats_period: float = 15.0
    log_max_bytes: int = 10 << 20
    log_max_files: int = 5
    log_period: float = 10.0
    """The interval between checks of the log file sizes."""

    @property
    def pods_dir(self) -> Path:
        """The directory that contains one subdirectory for each pod."""
        return self.data_dir / PODS

    @property
    def mounts_dir(self) -> Path:
        """The directory under which network volumes are mounted."""
        return self.root_dir or self.data_dir / "kubelet"

    @property
    def mount_records_dir(self) -> Path:
        """The directory that records which network volumes are mounted."""
        return self.data_dir / MOUNT_RECORDS

    @property
    def moved_logs_dir(self) -> Path | None:
        """The directory that holds the logs of pods if /var/log cannot. None if the owner has chosen one."""
        return self.data_dir / "logs" if self.pod_logs_dir == POD_LOGS_DIR else None

    @property
    def seccomp_dir(self) -> Path:
        """The directory of seccomp profiles of type Localhost."""
        return self.data_dir / "seccomp"

    @property
    def status_dir(self) -> Path:
        """The directory that stores the last status of each pod."""
        return (self.run_dir or self.data_dir) / "pod-status"

    @property
    def sub_paths_dir(self) -> Path:
        """The directory under which the subPath mounts of containers are created."""
        return (self.run_dir or self.data_dir) / "sub-paths"

    @property
    def switches(self) -> Path:
        """The file that records the pods' switches to new versions."""
        return self.data_dir / "switches.json"

    @property
    def pulled_images(self) -> Path:
        """The file that records which images were pulled from a registry."""
        return self.data_dir / "pulled-images.json"

    @property
    def manifests_dir(self) -> Path:
        """The directory of static pod manifests."""
        return self.manifests or self.data_dir / "manifests"

    @property
    def images_dir(self) -> Path:
        """The directory that contains the archives of imported images."""
        return self.data_dir / "images"

    @property
    def imported_images(self) -> Path:
        """The file that records which image archives were imported, and the IDs of their images."""
        return self.data_dir / "imported-images.json"
