"""The problems of local-path volumes, their standby copies and their backups."""

from edgekube.lib.problems.entry import (
    Entry,
    Fix,
)

_USE_DATA = "edgekube volume use-data {name} -n {namespace} --node {node}"
_PRUNE_UNCLAIMED = "edgekube backup remove --prune {volume} --only unclaimed --node {node}"
_NODE_OFFLINE = Fix("Bring {node} back, which has reported the newest data. If it is lost, remove that node.")

ENTRIES = {
    "DataMissing": Entry(
        summary="is missing its data",
        remedy="If the volume's disk is not mounted, mount it. {recovery}",
        command="{recovery_command}",
        docs="volumes.md#a-volumes-data-is-missing",
    ),
    "DataStranded": Entry(
        summary="is on a node that was removed",
        remedy="If the node's disk is intact, join the node again under the same name. {recovery}",
        command="{recovery_command}",
        docs="volumes.md#a-volumes-data-is-missing",
    ),
    "DataDamaged": Entry(
        summary="has a damaged block",
        remedy="The disk may be failing. Replace the damaged file, or use an intact standby copy or backup.",
        docs="volumes.md#a-volume-has-a-damaged-block",
    ),
    "DiskImageFailed": Entry(
        summary="has no working disk image for its copies and backups",
        remedy="Fix the cause on that node. It retries unless that would stop a pod again.",
        docs="volumes.md#a-volume-has-no-working-disk-image",
    ),
    "ConversionWaiting": Entry(
        summary="is not protected until you allow its pods to restart",
        remedy="A large database on an SD card is then down for minutes. At a suitable time, run:",
        command="kubectl annotate pvc {name} -n {namespace} --overwrite edgekube.io/allow-conversion=true",
        docs="volumes.md#a-volume-waits-for-its-conversion",
    ),
    "DataConflict": Entry(
        summary="may have newer data than the restored server has recorded",
        remedy="Select the data with which its pods continue. If you trust {node}, which reports the newest:",
        command=_USE_DATA,
        docs="volumes.md#a-volume-waits-after-a-restore-of-the-server",
        variants={"NodeOffline": _NODE_OFFLINE},
    ),
    "DataUnconfirmed": Entry(
        summary="waits for a node that may have newer data",
        remedy="Bring that node or its disk back. Otherwise, turn it off, and continue without its data:",
        command=_USE_DATA,
        docs="volumes.md#a-volume-waits-after-a-restore-of-the-server",
        variants={
            "NodeOffline": _NODE_OFFLINE,
            "NoData": Fix(
                "Bring that node or its disk back. If it is lost, restore a backup or start empty."
            ),
        },
    ),
    "DataUnclaimed": Entry(
        severity="Warning",
        summary="has data on a node that no volume uses",
        remedy=f"Delete the data with `{_PRUNE_UNCLAIMED}`, or make the claim use it:",
        command=_USE_DATA,
        docs="volumes.md#a-node-has-unclaimed-data",
        variants={
            "Surplus": Fix("If you do not need this data, delete it:", _PRUNE_UNCLAIMED),
            "Missing": Fix(
                "Mount its disk again. If the data is lost, continue without it:", _PRUNE_UNCLAIMED
            ),
            "Selected": Fix("You have selected this data. Create the claim and start a pod that uses it."),
        },
    ),
    "RestoreIncomplete": Entry(
        summary="was not restored together with the other volumes of its pod",
        remedy=f"Accept data from different moments with `{_USE_DATA}`, or complete the restore:",
        command="edgekube backup restore {name} -n {namespace} --backup {backup}",
        docs="volumes.md#only-some-volumes-of-a-pod-were-restored",
    ),
    "NamespaceNotRestored": Entry(
        summary="has a restore that has not finished",
        remedy="Finish the restore, or wait for it if it is still running:",
        command="edgekube backup restore --all --namespace {name} --resume",
        docs="volumes.md#the-restore-of-a-namespace-has-not-finished",
    ),
    "DataNotPrepared": Entry(
        summary="cannot be prepared",
        remedy="Fix the cause on the volume's node, which keeps retrying.",
        docs="volumes.md#a-volume-cannot-be-prepared",
    ),
    "FailoverWaiting": Entry(
        summary="is on an offline node and has not failed over",
        remedy="Bring the node back. If its board is dead, disconnect its power and then allow the failover:",
        command="kubectl taint node {node} node.kubernetes.io/out-of-service=nodeshutdown:NoExecute",
        docs="volumes.md#a-volume-does-not-fail-over",
        variants={
            "OtherCause": Fix(
                "Bring the node back, or make sure that a standby node is online and can run the pod."
            )
        },
    ),
    "FailoverRefused": Entry(
        summary="does not fail over without your decision",
        remedy="Bring the node back, which loses no data. To accept the loss and use the standby copy, run:",
        command="edgekube volume use-standby {name} -n {namespace}",
        docs="volumes.md#a-volume-does-not-fail-over",
    ),
    "CopyMissing": Entry(
        summary="has too few standby copies",
        remedy="Check that another node in the same site is online and can run the volume's pod.",
        docs="volumes.md#a-standby-copy-is-missing-or-stale",
    ),
    "CopyBlocked": Entry(
        summary="gets no standby copies because of another volume of its pod",
        remedy="The volumes of a pod are copied together. Fix the problem of the other volume.",
        docs="volumes.md#a-standby-copy-is-missing-or-stale",
    ),
    "CopyFailed": Entry(
        summary="cannot update a standby copy",
        remedy="Check the free disk space of both nodes, and the connection between them.",
        docs="volumes.md#a-standby-copy-is-missing-or-stale",
    ),
    "CopyStale": Entry(
        summary="has a stale standby copy",
        remedy="Check that the standby node is online, and that a copy takes less time than copyInterval.",
        docs="volumes.md#a-standby-copy-is-missing-or-stale",
    ),
    "StandbyNotReady": Entry(
        summary="has a standby node that could not run its pod",
        remedy="Fix the cause that the message names. Until then, the app may stay down if its node fails.",
        docs="volumes.md#a-standby-node-could-not-run-the-pod",
    ),
    "BackupDamaged": Entry(
        summary="has a damaged backup",
        remedy="Unless the backups were being copied to a new disk, check the destination's disk and replace "
        "the repository. Then verify again:",
        command="edgekube backup verify {name} -n {namespace}",
        docs="volumes.md#a-backup-is-damaged",
    ),
    "BackupMissing": Entry(
        summary="has lost its last backup",
        remedy="If you are copying the backups to a new disk, wait until that has finished. Otherwise, take "
        "a new backup:",
        command="edgekube backup add {name} -n {namespace}",
        docs="volumes.md#a-backup-is-damaged",
        variants={"OtherCause": Fix("Bring back the files of the backup, or the volume's node and data.")},
    ),
    "BackupUnverified": Entry(
        severity="Warning",
        summary="has backups that could not be verified",
        remedy="Fix the cause. The server tries again every hour, or when you run:",
        command="edgekube backup verify {name} -n {namespace}",
        docs="volumes.md#a-backup-fails-or-is-overdue",
    ),
    "BackupFailed": Entry(
        summary="could not be backed up",
        remedy="Fix the cause, such as a destination that is unreachable or full, and try again:",
        command="edgekube backup add {name} -n {namespace}",
        docs="volumes.md#a-backup-fails-or-is-overdue",
        variants={"OtherCause": Fix("Backups resume when the volume's node and its data are available.")},
    ),
    "BackupTooLarge": Entry(
        summary="gets no backups because of the size limit",
        remedy="Raise the limit with `edgekube backup configure --max-size`, or delete its older backups:",
        command="edgekube backup remove --prune {volume} --only backups",
        docs="volumes.md#backups-or-unused-data-are-over-their-limit",
    ),
    "BackupOverdue": Entry(
        summary="is overdue for a backup",
        remedy="Check that the volume's node is online and within its data budget. If it is busy with "
        "other backups, spread the volumes over more nodes, or choose a longer schedule.",
        docs="volumes.md#a-backup-fails-or-is-overdue",
    ),
    "UnusedDataOverLimit": Entry(
        severity="Warning",
        summary="keeps too much unused volume data",
        remedy="List the data, and confirm its deletion:",
        command="edgekube backup remove --prune --only set-aside --only retained --node {name}",
        docs="volumes.md#backups-or-unused-data-are-over-their-limit",
    ),
    "UnusedDataOnFullNode": Entry(
        severity="Warning",
        summary="has a full disk and keeps unused volume data",
        remedy="List the data, and confirm its deletion:",
        command="edgekube backup remove --prune --only set-aside --only retained --node {name}",
        docs="nodes.md#a-disk-is-full",
    ),
    "CopiesOnFullNode": Entry(
        severity="Warning",
        summary="has a full disk and keeps standby copies",
        remedy="If the copies are on that disk and nothing else can be deleted, give up a claim's copies:",
        command="edgekube volume unprotect {claim} -n {claim_namespace}",
        docs="nodes.md#a-disk-is-full",
    ),
    "VolumeOffline": Entry(
        summary="is on an offline node",
        remedy="Bring the node back. Show the node's problem:",
        command="edgekube status",
        docs="nodes.md#a-node-is-offline",
    ),
}
