"""The problems that explain other problems, so that each cause is listed once.

These tables relate problems that are found independently. Code that knows the cause sets `Problem.caused_by`.
"""

NOT_READY_CAUSES = frozenset({"RuntimeFailing", "PodmanNotStarting", "PodNetworkSetupFailed"})
"""The problems of an agent that make its node NotReady."""
NODE_OUTAGES = NOT_READY_CAUSES | {"Offline", "ExpectedOffline", "ZoneOffline", "Stopped", "NotReady"}
NODE_TAINTS = {
    "DiskPressure",
    "MemoryPressure",
    "PIDPressure",
    "NetworkUnavailable",
    "ReadonlyFilesystem",
    "WaitingForCloud",
    "ExternalCloudNotSet",
}
"""The problems that only keep new pods off a node."""
WITHOUT_EFFECTS = {
    "RolloutRolledBack",
    "RolloutBlocked",
    "UpdateNotApplied",
    "UpdateDownloading",
    "UpdateDownloadOverdue",
    "AnnotationIgnored",
    "PermissionMissing",
    "SubPathMissing",
    "CronJobFailing",
    "Evicted",
    "RejectedByNode",
    "ContainerRepeats",
    "PodsKeepEnding",
}
"""The problems that leave the current pods of a workload running, and therefore explain nothing else."""
_FAILED_WRITES = ("DiskNotWritable", "DesiredStateNotSaved", "CredentialsNotRestored", "ImageStoreFailing")
ON_SAME_MACHINE = {
    "ServiceStopped": ("NotStarted", "ApiNotReady"),
    "CrashLoop": ("NotStarted",),
    "NotJoined": ("NotStarted",),
    "NotAdmitted": ("NotConnected",),
    "NotConnected": ("FailoverBlocked",),
    "ServerNotResponding": ("Offline",),
    "EtcdFailing": ("ServerIsolated", "StoreNotWritable", "ServerPortBlocked"),
    "BrokerNotDelivering": ("ServerPortBlocked",),
    "ServerPortBlocked": ("ServerNotResponding",),
    "VirtualIpUnusable": ("VirtualIpBlocked",),
    "CertificateRenewalFailing": ("CertificateExpiring",),
    "PodmanNotStarting": ("RuntimeFailing",),
    "PodNetworkSetupFailed": ("NetworkUnavailable", "DnsFailing"),
    "ReadonlyFilesystem": (*_FAILED_WRITES, "DiskErrors"),
    "StoreNotWritable": ("DiskPressure", "DiskAlmostFull", "SnapshotFailed"),
    "DiskPressure": ("DiskFull", "DiskAlmostFull"),
    "DiskFull": ("DiskAlmostFull",),
    "DiskHanging": ("NotResponding", "SlowDisk"),
}
"""The effects of each failure. A node and a server with the same name are one machine."""
ON_ANY_OBJECT = {
    "PortTaken": ("PortShadowed",),
    "WebhookWithoutService": ("WebhookUnavailable",),
    "ServerBackupFailed": ("BackupFailed", "BackupUnverified"),
}
_FAILED_RUNS = ("CommandNotFound", "StartFailed", "CrashLoopBackOff")
ON_SAME_OBJECT = {
    "SubPathMissing": _FAILED_RUNS,
    "ScriptNotExecutable": _FAILED_RUNS,
    "ScriptHasWindowsLineEnds": (*_FAILED_RUNS, "ContainerCompletes", "Failed"),
}
