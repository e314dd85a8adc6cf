"""Maps each problem and each faulty Node condition to the section of the documentation that explains it.

A pointer is a path in the repository, such as `docs/troubleshooting/nodes.md#a-node-is-offline`. It is not a
URL, because the documentation has no public address. The Debian package installs the same paths in
/usr/share/doc/edgekube. `make lint` checks that every reason has a section, and that every section exists.
"""

from collections.abc import Mapping

FOLDER = "docs/troubleshooting/"
INDEX = f"{FOLDER}README.md"

SECTIONS: Mapping[str, tuple[str, ...]] = {
    "installation.md#a-command-needs-root": ("NotRoot",),
    "installation.md#a-required-program-is-missing": ("ProgramMissing",),
    "installation.md#the-version-of-podman-is-untested": ("PodmanUntested",),
    "installation.md#the-memory-cgroup-is-off": (
        "MemoryCgroupMissing",
        "MemoryCgroupDisabled",
        "MemoryCgroupDisabledByBootLoader",
        "MemoryCgroupUnsupported",
    ),
    "installation.md#a-change-to-the-boot-files-has-no-effect": ("RebootPending", "BootFileNotRead"),
    "installation.md#the-kernel-lacks-a-feature": ("KernelModuleMissing", "CgroupControllerMissing"),
    "installation.md#the-kernel-uses-large-memory-pages": ("LargePages",),
    "installation.md#a-port-is-in-use": ("PortInUse", "KubeletPortUnavailable"),
    "installation.md#another-container-platform-is-installed": ("OtherPlatform",),
    "installation.md#the-data-directory-is-on-an-unsuitable-file-system": ("UnsuitableFileSystem",),
    "installation.md#a-check-cannot-run": ("CheckFailed", "NotChecked"),
    "installation.md#a-setting-is-rejected": ("InvalidSettings",),
    "installation.md#a-setting-has-no-effect": ("SettingsPending", "RestartPending"),
    "installation.md#a-service-does-not-start": (
        "ServiceStopped",
        "ServiceNotStarted",
        "NotStarted",
        "Exited",
        "Restarting",
        "CrashLoop",
    ),
    "installation.md#an-upgrade-was-rolled-back": ("UpgradeRolledBack",),
    "installation.md#a-node-does-not-join": ("NotJoined", "NoNodes"),
    "installation.md#a-node-is-no-longer-admitted": ("NotAdmitted",),
    "installation.md#a-node-belongs-to-another-cluster": ("TokenForAnotherCluster", "ServerOfAnotherCluster"),
    "nodes.md#a-node-is-offline": ("Offline", "ZoneOffline", "ExpectedOffline", "NodeUnreachable"),
    "nodes.md#a-node-was-stopped": ("Stopped",),
    "nodes.md#a-node-is-not-ready": ("Ready", "NotReady"),
    "nodes.md#a-node-cannot-reach-the-broker": ("Joining", "BrokerUnreachable", "NotConnected"),
    "nodes.md#the-container-runtime-does-not-work": ("RuntimeFailing", "PodmanNotStarting"),
    "nodes.md#the-supply-voltage-is-too-low": ("UnderVoltage",),
    "nodes.md#a-board-is-hot-or-throttled": ("HighTemperature", "Throttled"),
    "nodes.md#the-wi-fi-signal-is-weak": ("WeakWifi",),
    "nodes.md#the-watchdog-is-off": ("WatchdogInactive",),
    "nodes.md#a-node-is-out-of-memory-or-process-ids": ("MemoryPressure", "PIDPressure"),
    "nodes.md#a-disk-is-full": ("DiskPressure", "DiskAlmostFull", "ImageStoreFailing"),
    "nodes.md#a-disk-is-not-writable": (
        "ReadonlyFilesystem",
        "ReadOnlyFileSystem",
        "DiskNotWritable",
        "CredentialsNotRestored",
        "DesiredStateNotSaved",
    ),
    "nodes.md#an-sd-card-is-failing": ("DiskErrors", "FileSystemErrors", "FlashWorn", "SwapOnFlash"),
    "nodes.md#a-disk-is-slow-or-hangs": ("SlowDisk", "NotResponding"),
    "nodes.md#a-nodes-files-are-damaged": (
        "CredentialsLost",
        "ClusterIdentityLost",
        "DesiredStateLost",
        "StaticPodUnreadable",
    ),
    "nodes.md#the-clock-is-wrong": ("ClockUnsynchronized", "ClockBehind", "NoTimeSource"),
    "nodes.md#a-certificate-expires": ("CertificateExpiring", "CertificateExpired", "CertificateNotYetValid"),
    "nodes.md#a-node-is-over-its-budget": ("OverBudget",),
    "pods.md#an-image-archive-cannot-be-loaded": ("ImageArchiveDamaged", "ImageDecompressorMissing"),
    "network.md#dns-does-not-work-in-pods": ("DnsFailing", "NoNameServer"),
    "network.md#a-firewall-blocks-pods": ("FirewallBlocksPods", "LegacyIptables"),
    "network.md#pods-on-different-nodes-cannot-connect": ("NetworkUnavailable", "TunnelFailing"),
    "network.md#the-pod-network-cannot-be-set-up": ("PodNetworkSetupFailed",),
    "server.md#kubectl-cannot-connect": (
        "ConnectionRefused",
        "ConnectionFailed",
        "Timeout",
        "NoRoute",
        "NameLookupFailed",
    ),
    "server.md#the-servers-certificate-is-not-trusted": ("CertificateInvalid",),
    "server.md#your-credentials-are-rejected": ("Unauthorized",),
    "server.md#a-request-is-forbidden": ("Forbidden",),
    "server.md#the-context-points-to-another-cluster": ("NotEdgekube",),
    "server.md#the-server-cannot-write": ("StoreNotWritable", "ApiNotReady", "ServerError"),
    "server.md#the-broker-does-not-deliver-messages": ("BrokerNotDelivering",),
    "server.md#the-controllers-are-stuck": ("ControllersStuck",),
    "server.md#the-database-is-damaged": ("StoreDamaged", "RestoreInterrupted"),
    "server.md#an-object-is-quarantined": ("ObjectQuarantined",),
    "server.md#a-key-or-a-manifest-is-damaged": ("KeyLost", "ManifestDamaged"),
    "server.md#a-snapshot-fails": ("SnapshotFailed", "SnapshotDamaged"),
    "server.md#the-backup-of-the-server-fails": ("ServerBackupFailed",),
    "server.md#a-pushed-image-is-missing": ("PushedImageMissing",),
    "server.md#one-of-several-servers-fails": (
        "ServerNotResponding",
        "ServerProblem",
        "EtcdFailing",
        "EtcdRejoining",
        "EtcdDiverged",
    ),
    "server.md#a-ca-rotation-is-stalled": ("CertificateRotationStalled",),
    "logs.md#an-error-keeps-repeating": ("RepeatedError",),
    "logs.md#a-background-task-was-restarted": ("LoopFailed",),
    "logs.md#a-helper-program-keeps-failing": ("ProgramFailing",),
}
"""The Node conditions and the problems of nodes, servers and machines that each section explains."""

WORKLOAD_SECTIONS: Mapping[str, tuple[str, ...]] = {
    "nodes.md#a-node-is-offline": ("NodeNotReady",),
    "pods.md#a-workload-has-no-pods": (
        "QuotaExceeded",
        "QuotaRequiresResources",
        "LimitRangeViolated",
        "PodSecurityViolated",
        "ServiceAccountMissing",
        "WebhookUnavailable",
        "PolicyDenied",
        "FailedCreate",
    ),
    "pods.md#a-pod-stays-pending": (
        "NoNodes",
        "NodesCordoned",
        "NodesUnavailable",
        "UntoleratedTaint",
        "NoMatchingNode",
        "InsufficientCPU",
        "InsufficientMemory",
        "InsufficientStorage",
        "RequestTooLarge",
        "TooManyPods",
        "HostPortInUse",
        "MemoryLimitsUnavailable",
        "AgentTooOld",
        "PodAffinityUnsatisfied",
        "PodAntiAffinityConflict",
        "TopologyLabelMissing",
        "TopologySpreadUnsatisfied",
        "SchedulingGated",
        "SchedulerMissing",
        "Unschedulable",
        "VolumeNodeRemoved",
        "VolumeNodeUnavailable",
        "VolumeNodeCordoned",
        "VolumeNodeConflict",
    ),
    "pods.md#a-volume-claim-stays-pending": (
        "ClaimMissing",
        "ClaimDeleted",
        "StorageClassMissing",
        "AccessModeUnsupported",
        "ClaimUnbound",
        "ClaimInUse",
        "VolumeLost",
    ),
    "pods.md#a-device-is-missing": (
        "DeviceMissing",
        "DeviceInUse",
        "DeviceClaimUnsatisfied",
        "DeviceClaimInvalid",
        "DeviceDisconnected",
        "DeviceSetupFailed",
    ),
    "pods.md#an-image-cannot-be-pulled": (
        "InvalidImageName",
        "ImageNotFound",
        "ImageAccessDenied",
        "ImageNotImported",
        "ImageWrongArchitecture",
        "ImagePullDeferred",
        "ImageDiskFull",
        "RegistryRateLimited",
        "RegistryUntrusted",
        "RegistryUnreachable",
        "ImagePullFailed",
    ),
    "pods.md#a-secret-or-configmap-is-missing": ("SecretMissing", "ConfigMapMissing", "KeyMissing"),
    "pods.md#a-container-cannot-start": (
        "StartFailed",
        "CommandNotFound",
        "RunsAsRoot",
        "PodNetworkFailed",
        "VolumeMountFailed",
    ),
    "pods.md#a-container-keeps-restarting": ("CrashLoopBackOff", "ContainerCompletes"),
    "pods.md#a-container-runs-out-of-memory": ("OOMKilled", "NodeOutOfMemory"),
    "pods.md#a-pod-does-not-become-ready": ("ProbeFailed", "NotReady"),
    "pods.md#a-rollout-is-stalled": ("RolloutStalled",),
    "pods.md#a-staged-rollout-was-rolled-back-or-is-blocked": ("RolloutRolledBack", "RolloutBlocked"),
    "pods.md#a-pod-was-evicted": ("Evicted",),
    "pods.md#a-job-or-a-pod-has-failed": ("Failed", "Terminated", "DeadlineExceeded", "RejectedByNode"),
}
"""The problems of workloads that each section explains. Some of their names also exist for nodes."""

VOLUME_SECTIONS: Mapping[str, tuple[str, ...]] = {
    "volumes.md#a-volumes-data-is-missing": ("DataMissing", "DataStranded"),
    "volumes.md#a-volume-cannot-be-prepared": ("DataNotPrepared",),
    "volumes.md#a-volume-does-not-fail-over": ("FailoverWaiting",),
    "volumes.md#a-standby-copy-is-missing-or-stale": ("CopyMissing", "CopyFailed", "CopyStale"),
    "volumes.md#a-backup-fails-or-is-overdue": ("BackupFailed", "BackupOverdue"),
    "volumes.md#a-backup-is-damaged": ("BackupDamaged",),
}
"""The problems of volumes that each section explains."""


def section_of(reason: str, sections: Mapping[str, tuple[str, ...]] = SECTIONS) -> str:
    """Return the pointer for a problem's reason or a condition's type, or the index if it has no section."""
    return next((FOLDER + section for section, reasons in sections.items() if reason in reasons), INDEX)


def with_pointer(message: str, reason: str) -> str:
    """Return a message that ends with the pointer for a reason. It is unchanged if there is no section."""
    section = section_of(reason)
    return message if section == INDEX else f"{message} (see {section})"


def without_pointer(message: str) -> str:
    """Undo `with_pointer`, for output that shows the pointer in a place of its own."""
    return message.partition(f" (see {FOLDER}")[0]
