"""The problems of the installation and the prerequisites of a machine."""

from edgekube.lib.problems.entry import (
    Entry,
)

ENTRIES = {
    "ClusterStopped": Entry(
        summary="does not run its cluster",
        remedy="Start it:",
        command="{command}",
        docs="nodes.md#a-node-was-stopped",
    ),
    "BootFileNotRead": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-change-to-the-boot-files-has-no-effect",
    ),
    "BrokerUnreachable": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="nodes.md#a-node-cannot-reach-the-broker",
    ),
    "CertificateExpired": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="nodes.md#a-certificate-expires",
    ),
    "CertificateExpiring": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="nodes.md#a-certificate-expires",
    ),
    "CertificateNotYetValid": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="nodes.md#a-certificate-expires",
    ),
    "CgroupControllerMissing": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#the-kernel-lacks-a-feature",
    ),
    "CheckFailed": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-check-cannot-run",
    ),
    "ClockBehind": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="nodes.md#the-clock-is-wrong",
    ),
    "DiskAlmostFull": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="nodes.md#a-disk-is-full",
    ),
    "FileSystemErrors": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="nodes.md#an-sd-card-is-failing",
    ),
    "KernelModuleMissing": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#the-kernel-lacks-a-feature",
    ),
    "LargePages": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#the-kernel-uses-large-memory-pages",
    ),
    "LegacyIptables": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="network.md#a-firewall-blocks-pods",
    ),
    "MemoryCgroupDisabled": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#the-memory-cgroup-is-off",
    ),
    "MemoryCgroupDisabledByBootLoader": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#the-memory-cgroup-is-off",
    ),
    "MemoryCgroupUnsupported": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#the-memory-cgroup-is-off",
    ),
    "NoNameServer": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="network.md#dns-does-not-work-in-pods",
    ),
    "NoTimeSource": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="nodes.md#the-clock-is-wrong",
    ),
    "NodeUnreachable": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="nodes.md#a-node-is-offline",
    ),
    "NotChecked": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-check-cannot-run",
    ),
    "NotRoot": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-command-needs-root",
    ),
    "OtherPlatform": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#another-container-platform-is-installed",
    ),
    "PortInUse": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-port-is-in-use",
    ),
    "ProgramMissing": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-required-program-is-missing",
    ),
    "ReadOnlyFileSystem": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="nodes.md#a-disk-is-not-writable",
    ),
    "RebootPending": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-change-to-the-boot-files-has-no-effect",
    ),
    "SwapOnFlash": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="nodes.md#an-sd-card-is-failing",
    ),
    "UnsuitableFileSystem": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#the-data-directory-is-on-an-unsuitable-file-system",
    ),
    "ApiNotReady": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="server.md#the-server-cannot-write",
    ),
    "InvalidSettings": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-setting-is-rejected",
    ),
    "NotAdmitted": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-node-is-no-longer-admitted",
    ),
    "NotJoined": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-node-does-not-join",
    ),
    "RestartPending": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-setting-has-no-effect",
    ),
    "Restarting": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-service-does-not-start",
    ),
    "ServerOfAnotherCluster": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-node-belongs-to-another-cluster",
    ),
    "ServiceNotStarted": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-service-does-not-start",
    ),
    "ServiceStopped": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-service-does-not-start",
    ),
    "SettingsPending": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-setting-has-no-effect",
    ),
    "TokenForAnotherCluster": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#a-node-belongs-to-another-cluster",
    ),
    "UpgradeRolledBack": Entry(
        summary="fails a check",
        remedy="{fix}",
        docs="installation.md#an-upgrade-was-rolled-back",
    ),
}
