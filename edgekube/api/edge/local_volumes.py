"""Defines the LocalVolume kind, which records where the data of a local-path volume is.

Each local-path PersistentVolume has a LocalVolume with the same name. A controller writes the spec, which
assigns a role to each node that holds data. Those nodes receive the spec, and each reports its own entry of
the status. An administrator changes only `spec.request`, `spec.backupRequest`, `spec.discard` and
`spec.retention.hours`.

All times have RFC 3339 format and refer to the server's clock.
"""

from collections.abc import Iterable
from typing import Literal

import msgspec

from edgekube.api.edge.pod_rollouts import PodUpdate
from edgekube.api.types import core_v1, meta_v1

LOCAL_VOLUMES_PATH = "edgekube.io/v1/localvolumes"
MAX_EPOCH = 1 << 61
"""The highest epoch to which a node can raise a volume. The controller can exceed it."""
MAX_SET_ASIDE_PATHS = 20
"""A node that has more such directories reports their parent, because the size of a report is limited."""
RETENTION_HOURS = 7 * 24
UNUSED_DATA_PERCENT = 20
"""The share of a disk that set-aside data and the data of deleted volumes may use."""
ARCHIVE_SUBRESOURCE = "archive"
"""A WebSocket with the protocol of `kubectl exec`, whose standard output is a tar archive of the volume.

With the query `import=ID`, its standard input takes the archive for that request instead. The client must end
that input only after a complete archive. The node sends the following two messages on standard error.
"""
ARCHIVE_READY = b"ready"
ARCHIVE_CHANGED = b"changed"
"""Files have changed during the export."""

VolumeRole = Literal["Primary", "Standby", "Retired", "Deleted"]


class _Value(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    pass


class VolumePlacement(_Value, frozen=True, kw_only=True):
    """The role of one node for a volume."""

    node: str
    """The name of the node."""
    path: str
    """The directory that pods use while this node is the primary."""
    role: VolumeRole
    """Pods use the data on the Primary, and a Standby receives copies of it.

    A Retired node sets its data aside and keeps it. A Deleted node deletes all its data of the volume.
    """


class RestoredSibling(_Value, frozen=True, kw_only=True):
    """Another volume of the same pods that the same command restores."""

    volume: str
    """The name of the volume."""
    backup: str
    """The ID of the backup that it receives."""
    epoch: int
    """The lowest epoch in which it can receive that backup. Data from an earlier one was not restored."""


class VolumeSource(_Value, frozen=True, kw_only=True):
    """The origin of the data with which the primary node starts an epoch."""

    type: Literal["Empty", "Existing", "Standby", "Backup", "Import"]
    """Standby is the node's own copy.

    Existing is the volume's directory, even if the node has set it aside.
    """
    backup: str = ""
    """The ID of the backup to restore. If it is empty, the newest backup is restored."""
    volume: str = ""
    """The volume that the backup was taken from, if it is another volume."""
    request: str = ""
    """The ID of the request whose archive the source Import accepts."""
    epoch: int = 0
    """The oldest epoch whose data the source Existing accepts. With 0, it accepts any directory.

    If it is not 0, the source Standby prefers a directory of this epoch or a later one to the copy.
    """
    promoted_on: str = ""
    """The target of the promotion that the source Existing reverts. It may have set its copy aside."""
    siblings: tuple[RestoredSibling, ...] = ()
    """The volumes that are restored together with the source Backup. The node stores them with the data."""
    skips_restore: bool = False
    """Whether the owner has selected the source Existing instead of `status.nodes.missedBackup`."""


class VolumeRequest(_Value, frozen=True, kw_only=True):
    """An action that an administrator has requested."""

    id: str
    """A unique text, which `status.result` repeats."""
    action: Literal["Move", "UseStandby", "UseData", "Restore", "Import", "StartEmpty"]
    """The action to perform."""
    node: str = ""
    """The node that becomes the primary. If it is empty, the controller selects one."""
    backup: str = ""
    """The ID of the backup to restore. If it is empty, the newest backup is restored."""
    volume: str = ""
    """The volume that the backup was taken from, if it is another volume."""
    siblings: tuple[RestoredSibling, ...] = ()
    """The other volumes that must be restored before pods use this backup."""
    discard_standby: bool = False
    """Whether a restore or an empty start may replace a standby copy of data that the primary has lost."""


class VolumeTransition(_Value, frozen=True, kw_only=True):
    """A change of a volume's primary node or data that is in progress."""

    id: str = ""
    """The ID under which `status.result` shows the progress. An automatic failover has none."""
    action: Literal["Move", "Failover", "UseStandby", "UseData", "Restore", "Import", "StartEmpty"]
    """The kind of change."""
    from_node: str
    """The previous primary, to which the volume returns after a failure."""
    from_epoch: int = 0
    """The epoch of the data on that node."""
    to_node: str
    """The new primary."""
    is_requested: bool = False
    """Whether `spec.request` started the change. Removing the request then cancels it."""
    is_approved: bool = False
    """Whether a failover joins the owner's request for another volume of the same pod."""


class VolumeReview(_Value, frozen=True, kw_only=True):
    """The comparison of a restored record with the data on the nodes' disks."""

    nodes: tuple[str, ...] = ()
    """The primary and the standbys in the store that the restore has replaced, if that was readable."""
    epoch: int = 0
    """The epoch in that store."""
    is_store_lost: bool = False
    """Whether that store was unavailable, so that only the disks can show a later failover."""
    former_server: str = ""
    """The node whose data the owner has given up by confirming a takeover."""
    finding: Literal["", "Unreachable", "Conflict"] = ""
    """The reason why the review cannot end by itself. `status.message` has the details."""
    suggested_node: str = ""
    """The node that reports the newest data. Only the owner can select it."""


class VolumeRetention(_Value, frozen=True, kw_only=True):
    """The period for which the nodes keep the data of a deleted volume."""

    since: str
    """The time of the deletion."""
    hours: int | None = None
    """The value of `status.retainedHours` at which the data is deleted. Without it, there is no limit."""


class VolumeDiscard(_Value, frozen=True, kw_only=True):
    """Data that was set aside, and that an administrator or the size limit has selected for deletion."""

    epoch: int
    """The epoch in which the data was selected. The selection applies to no other one."""
    locations: tuple[str, ...]
    """Entries of `setAsidePaths`, each as NODE:PATH."""


class VolumeFencing(_Value, frozen=True, kw_only=True):
    """Whether the pods on the primary stop when it is offline. This includes pods deleted by force."""

    has_unfenced_pods: bool = False
    """Whether any pod keeps running."""
    lease_seconds: int = 0
    """The longest lease of the pods, if all of them stop."""


class LocalVolumeSpec(_Value, frozen=True, kw_only=True):
    """The nodes that hold a volume's data, and the work that they must do."""

    claim_namespace: str = ""
    """The namespace of the volume's PersistentVolumeClaim."""
    claim_name: str = ""
    """The name of the volume's PersistentVolumeClaim."""
    is_ephemeral: bool = False
    """Whether the claim is deleted with its pod. Such a volume has no scheduled backups."""
    is_protected: bool = False
    """Whether the volume has standby copies or scheduled backups. Its data must then support snapshots."""
    allows_conversion: bool = False
    """Whether the owner has agreed that the pods stop while their data moves into disk images."""
    epoch: int = 1
    """A number that rises whenever the data is replaced or gets another primary. Older data is never used.

    It is derived from the resourceVersion, so that it does not repeat after the server was restored.
    """
    placements: tuple[VolumePlacement, ...] = ()
    """One entry for each node that holds data. At most one is the primary."""
    source: VolumeSource | None = None
    """The origin of this epoch's data. The controller removes it when the primary has the data.

    A node creates data only while this field is set, so lost data is never replaced by an empty directory.
    """
    retention: VolumeRetention | None = None
    """The retention of the data, if the volume is protected and its PersistentVolume was deleted."""
    discard: VolumeDiscard | None = None
    """The set-aside data to delete. The controller removes this field when the nodes have done that."""
    restored_at: str = ""
    """The time at which a restore, an import or an empty start last replaced the data."""
    copies: int = 1
    """The desired number of copies, including that on the primary."""
    copy_interval_seconds: int = 0
    """The time between two updates of the standby copies."""
    max_copy_age_seconds: int = 0
    """The age of a copy beyond which only the owner can fail over. With 0, it follows from the interval."""
    standby_images: PodUpdate | None = None
    """The images of the volume's pods, which the standby nodes download in advance and keep."""
    review: VolumeReview | None = None
    """A restore of the server sets this field. Nodes then start no container and change no data."""
    handover: str = ""
    """A unique text while the volume leaves its primary, which stops the pods and makes a final copy."""
    released_promises: tuple[str, ...] = ()
    """The values of `status.nodes.promise` that no longer bind their nodes."""
    backup_request: str = ""
    """A unique text. The primary takes a backup when it changes."""
    request: VolumeRequest | None = None
    """The action that an administrator has requested. The controller removes it when it has ended."""
    transition: VolumeTransition | None = None
    """The move, failover, restore or empty start that is in progress."""
    fencing: VolumeFencing | None = None
    """The controller's record of the pods on the primary. Only a volume with several copies has it."""


class StandbyCopy(_Value, frozen=True, kw_only=True):
    """The state of the copy on one standby node, as the primary reports it."""

    node: str
    """The name of the standby node."""
    time: str = ""
    """The time of the data in the newest complete copy. It is empty if there is no such copy."""
    is_current: bool = False
    """Whether the last check found no change since that copy. The hub keeps the time of that check."""
    handover: str = ""
    """The value of `spec.handover`, if the copy was made after all pods had stopped."""
    error: str = ""
    """The reason why the last attempt failed."""


class BackupAttempt(_Value, frozen=True, kw_only=True):
    """The outcome of a node's last attempt to back up a volume."""

    request: str
    """The value of `spec.backupRequest` that caused the attempt."""
    state: Literal["Waiting", "Running", "Succeeded", "Failed"]
    """A backup is Waiting while the node's data budget does not allow it."""
    id: str = ""
    """The ID of the backup, if it has succeeded."""
    time: str = ""
    """The time just before the node captured the data of a successful backup."""
    message: str = ""
    """The reason why the backup waits or has failed."""


class VolumeNodeStatus(_Value, frozen=True, kw_only=True):
    """The report of one node about its data of a volume."""

    node: str
    """The name of the node."""
    epoch: int = 0
    """The epoch that the report refers to."""
    state: Literal["Pending", "Ready", "Missing", "SetAside", "Deleted"] = "Pending"
    """Ready means that a primary has the data, or that a standby has a complete copy."""
    message: str = ""
    """The reason why the node has not completed the work of its role."""
    used_bytes: int | None = None
    """The approximate size of the data."""
    set_aside_bytes: int = 0
    """The size of the data in `setAsidePaths`."""
    disk_bytes: int = 0
    """The size of the volume's disk. A node reports it if it has set data aside or retains it."""
    set_aside_paths: tuple[str, ...] = ()
    """The directories with data that the node has set aside, oldest first."""
    expendable_path: str = ""
    """The entry that the size limit deletes next. It is neither the newest one nor one that has diverged."""
    has_snapshots: bool = False
    """Whether the data is in an image that supports snapshots, and not in a plain directory."""
    needs_consent: bool = False
    """Whether the conversion to a disk image would stop a pod, and waits for `spec.allowsConversion`."""
    lacks_room_for_image: bool = False
    """Whether the disk had no room for a second copy of the plain directory when that was last measured."""
    disk_image_error: str = ""
    """The reason why the node cannot create or maintain the disk image of a protected volume."""
    is_damaged: bool = False
    """Whether the node's disk image has a block that is unreadable or has a wrong checksum."""
    missed_backup: str = ""
    """The backup that this primary lacks, although another volume of its pods was restored to that moment."""
    has_copy: bool = False
    """Whether the node has a complete standby copy. The copy can be from an earlier epoch."""
    handover: str = ""
    """The value of `spec.handover`, after the primary has stopped all containers that use the volume."""
    image_error: str = ""
    """The reason why a standby does not have the images of `spec.standbyImages`."""
    promise: str = ""
    """The boot ID of a primary that has booted without the server, and whose role this node has confirmed.

    The node refuses to become the primary until `spec.releasedPromises` contains this value.
    """
    standbys: tuple[StandbyCopy, ...] = ()
    """The primary's copies to the standby nodes."""
    backup: BackupAttempt | None = None
    """The primary's last attempt to take a backup."""


class VolumeBackupStatus(_Value, frozen=True, kw_only=True):
    """The state of a volume's backups."""

    id: str = ""
    """The ID of the newest backup."""
    time: str = ""
    """The time of the data in the newest backup, as the node has reported it."""
    recorded_at: str = ""
    """The time at which the server recorded that backup. The schedule counts from it."""
    missing_since: str = ""
    """The time at which the server first did not find that backup at the destination."""
    size_limit: Literal["", "Reached", "Exhausted"] = ""
    """Reached means that the limit has stopped an upload, and Exhausted that no backup may be deleted."""
    due_since: str = ""
    """The time since which a backup has been due. It is empty if none is due."""
    error: str = ""
    """The reason why the last backup failed."""
    request: str = ""
    """The last value of `spec.backupRequest` that has ended. It failed if `dueSince` is set."""
    destination: str = ""
    """The URL of the destination that holds these backups."""
    verified_at: str = ""
    """The time at which the server last tried to verify the backups, or recorded the first one.

    A backup that replaces a missing one sets it to 1970, which makes a verification due.
    """
    damage: str = ""
    """The damage that the last complete verification found. No backup is deleted while there is some."""
    maintenance_error: str = ""
    """The reason why the server could not finish verifying and pruning the backups. It tries again hourly."""
    is_in_maintenance: bool = False
    """Whether the server is verifying backups and deleting old ones. New backups wait until it has ended."""
    discard: tuple[str, ...] = ()
    """The IDs of backups that this maintenance deletes at an administrator's request."""


class SavedClaim(_Value, frozen=True, kw_only=True):
    """The settings with which a deleted claim and its PersistentVolume are created again."""

    labels: dict[str, str] = msgspec.field(default_factory=dict)
    """The labels of the claim."""
    annotations: dict[str, str] = msgspec.field(default_factory=dict)
    """The annotations of the claim."""
    storage_class_name: str = ""
    """The name of the StorageClass."""
    storage: str = "1Gi"
    """The capacity of the volume."""
    access_modes: tuple[str, ...] = ("ReadWriteOnce",)
    """The access modes of the volume."""
    reclaim_policy: str = "Retain"
    """The reclaim policy of the volume."""


class RequestResult(_Value, frozen=True, kw_only=True):
    """The progress of an administrator's last request."""

    id: str
    """The ID of the request."""
    state: Literal["Running", "Succeeded", "Failed"]
    """The state of the request."""
    message: str = ""
    """The current step, the outcome, or the reason for the failure."""


class VolumeUser(_Value, frozen=True, kw_only=True):
    """The fields of a pod that restrict where its volume's data may go."""

    workload: str
    """The pod's workload as KIND/NAME, or the pod itself if it has no controller."""
    claims: tuple[str, ...] = ()
    """The names of all claims that the pod uses, except those of ephemeral volumes."""
    node_name: str = ""
    """The node that the pod's template or its creator has named."""
    node_selector: dict[str, str] = msgspec.field(default_factory=dict)
    """The pod's node selector."""
    node_affinity: core_v1.NodeSelector | None = None
    """The pod's required node affinity."""
    tolerations: tuple[core_v1.Toleration, ...] = ()
    """The pod's tolerations."""
    scheduler_name: str = ""
    """The pod's scheduler."""


class LocalVolumeStatus(_Value, frozen=True, kw_only=True):
    """The observed state of a volume's data."""

    nodes: tuple[VolumeNodeStatus, ...] = ()
    """The last report of each node in `spec.placements`."""
    backup: VolumeBackupStatus | None = None
    """The state of the backups. It is absent if backups are not configured."""
    siblings: tuple[str, ...] = ()
    """The volumes that share a pod with this protected one, directly or through other volumes."""
    claim: SavedClaim | None = None
    """The last settings of a protected volume's claim."""
    retained_hours: int = 0
    """The whole hours for which a server has run since `spec.retention` was set."""
    result: RequestResult | None = None
    """The progress of the last request."""
    message: str = ""
    """The reason why the volume has too few standby nodes, or why it cannot fail over."""
    needs_decision: bool = False
    """Whether the pods have stopped, and the volume fails over only if the owner requests that."""
    failover_obstacle: str = ""
    """The reason why the pods could not continue on a standby node if the primary failed now."""
    users: tuple[VolumeUser, ...] = ()
    """The last known pods. Their restrictions also apply while no pod exists."""


class LocalVolume(_Value, frozen=True, kw_only=True):
    """The location, the copies and the backups of a local-path volume's data."""

    api_version: str = msgspec.field(default_factory=lambda: "edgekube.io/v1")
    kind: str = msgspec.field(default_factory=lambda: "LocalVolume")
    metadata: meta_v1.ObjectMeta
    spec: LocalVolumeSpec
    status: LocalVolumeStatus = LocalVolumeStatus()


def primary_of(volume: LocalVolume) -> VolumePlacement | None:
    """Return the placement of a volume's primary node, or None if the volume is being deleted."""
    return next((each for each in volume.spec.placements if each.role == "Primary"), None)


def recorded_claims(volume: LocalVolume) -> set[str]:
    """Return the names of all claims of a volume's last known pods.

    Two volumes belong together only if each lists the other. A volume that was removed from a workload still
    lists the workload's remaining claims.
    """
    return {name for user in volume.status.users for name in user.claims}


def restored_siblings(
    volume: LocalVolume, selected: Iterable[tuple[LocalVolume, str]]
) -> tuple[RestoredSibling, ...]:
    """Return the siblings for a volume's request, given each volume of a command and the ID of its backup."""
    claims = {(volume.spec.claim_namespace, name) for name in recorded_claims(volume)}
    siblings = []
    for other, backup in selected:
        name = other.metadata.name
        spec = other.spec
        shares_pod = name in volume.status.siblings or (spec.claim_namespace, spec.claim_name) in claims
        if shares_pod and name != volume.metadata.name:
            # A repeated command joins a restore that is in progress.
            has_begun = spec.transition and spec.request and spec.request.backup == backup
            epoch = spec.epoch if has_begun else max(spec.epoch + 1, int(other.metadata.resource_version))
            siblings.append(RestoredSibling(volume=name, backup=backup, epoch=epoch))
    return tuple(siblings)


def missed_backup_of(volume: LocalVolume) -> str:
    """Return the backup that would complete an interrupted restore of a pod's volumes, or ""."""
    primary = primary_of(volume)
    report = report_of(volume, primary.node) if primary else None
    return report.missed_backup if report else ""


def outlives_claim(spec: LocalVolumeSpec) -> bool:
    """Return whether a volume's data is retained after its claim was deleted."""
    return spec.is_protected and not spec.is_ephemeral


def used_bytes_of(volume: LocalVolume) -> int:
    """Return the size that the primary has reported, or 0 if it is unknown."""
    primary = primary_of(volume)
    report = report_of(volume, primary.node) if primary else None
    return (report.used_bytes or 0) if report else 0


def placement_of(volume: LocalVolume, node: str) -> VolumePlacement | None:
    """Return a node's placement, or None if the node has no role for the volume."""
    return next((each for each in volume.spec.placements if each.node == node), None)


def report_of(volume: LocalVolume, node: str) -> VolumeNodeStatus | None:
    """Return a node's report, or None if it has sent none for the current epoch."""
    reports = (each for each in volume.status.nodes if each.epoch >= volume.spec.epoch)
    return next((each for each in reports if each.node == node), None)


def has_promoted_copy(volume: LocalVolume, node: str) -> bool:
    """Return whether a node has set its copy aside, because the promotion of that copy was reverted."""
    source = volume.spec.source
    report = report_of(volume, node)
    return bool(
        source and source.promoted_on == node and report and report.set_aside_paths and not report.has_copy
    )
