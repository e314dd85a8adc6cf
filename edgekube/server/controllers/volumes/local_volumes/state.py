"""Defines the input and the result of the decisions about one volume."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from edgekube.api.edge.copy_evidence import CopyAges, no_confirmations
from edgekube.api.edge.local_volumes import (
    MAX_EPOCH,
    LocalVolume,
    LocalVolumeSpec,
    RequestResult,
    StandbyCopy,
    VolumeNodeStatus,
    VolumeTransition,
    has_promoted_copy,
    placement_of,
    primary_of,
    report_of,
)
from edgekube.api.edge.volume_inventories import Holding
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.helpers.persistent_volumes import Claim, Volume
from edgekube.api.types import core_v1, storage_v1
from edgekube.client.control.events import EventToRecord
from edgekube.lib.clock import parse_time
from edgekube.server.controllers.nodes.health import is_node_ready
from edgekube.server.controllers.pod_gc import is_out_of_service
from edgekube.server.controllers.volumes.inventories import DiskReports
from edgekube.server.scheduler.placement import Placement


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeState:
    """A LocalVolume and the objects that affect its placement."""

    volume: LocalVolume
    persistent: Volume | None
    nodes: Mapping[str, core_v1.Node]
    placement: Placement
    disks: DiskReports = field(default_factory=DiskReports)
    claim: Claim | None = None
    storage_class: storage_v1.StorageClass | None = None
    runtime_handlers: Mapping[str, str] = field(default_factory=dict)
    """The handler of each RuntimeClass."""
    pods: Sequence[core_v1.Pod] = ()
    """The pods that use the volume's claim. A terminated pod is included only while it is being deleted."""
    next_pods: Sequence[core_v1.Pod] = ()
    """The pods that the claim's workloads would create now, as admission would store them."""
    rejected_pods: Sequence[core_v1.Pod] = ()
    """Such pods that admission does not accept at the moment. They lack the fields that it would add."""
    siblings: Sequence[LocalVolume] = ()
    """The volumes that must be on the same node, because pods use them together."""
    sibling_data: Sequence[Holding] = ()
    """The data of those volumes on the nodes' disks, newest first for each. Only a review needs it."""
    sibling_claims: Sequence[Claim] = ()
    copy_ages: CopyAges = field(default=no_confirmations)
    free_disk_bytes: Callable[[str], int | None] = field(default=lambda _node: None)
    volume_counts: Mapping[str, int] = field(default_factory=dict)
    """The number of volumes in which each node has a role."""
    has_backups: bool = False
    """Whether the cluster has a destination for scheduled backups."""
    now: float = 0.0
    """The Unix time."""
    lease_age_seconds: float = 0.0
    """The time since the primary last renewed the lease of its fenced pods."""
    same_pods_seconds: float = 0.0
    """The time since the set of pods last changed, or since the controller started."""
    same_primary_seconds: float = 0.0
    """The time since the last transition ended, or since the controller started."""
    offline_seconds: float = 0.0
    """The time since the primary went offline, or since the controller started."""
    uncounted_seconds: float = 0.0
    """The time since the last hour of a retention was counted, or since the controller started."""
    error_seconds: float = 0.0
    """The time for which the current step of a transition has been failing."""

    @property
    def spec(self) -> LocalVolumeSpec:
        """The spec of the LocalVolume."""
        return self.volume.spec

    @property
    def primary(self) -> str:
        """The name of the primary node, or "" if the volume is being deleted."""
        return primary_name(self.volume)

    @property
    def lasting_siblings(self) -> list[LocalVolume]:
        """The other volumes that a replacement of the pods needs."""
        return [each for each in self.siblings if not each.spec.is_ephemeral]

    @property
    def next_epoch(self) -> int:
        """An epoch that no node has used yet.

        After the server was restored from a snapshot, any node may hold data of a later epoch than the spec
        shows. The resourceVersion is higher than all of them, because a restore advances it. The inventories
        cover a snapshot that was restored on a blank disk twice, which repeats the resourceVersions.
        """
        reports = filter(None, (self.report(each.node) for each in self.spec.placements))
        newest = max((each.epoch for each in reports), default=self.spec.epoch)
        held = max((min(each.data.newest_epoch, MAX_EPOCH) for each in self.disks.held), default=0)
        return max(newest + 1, held + 1, int(self.volume.metadata.resource_version))

    @property
    def is_primary_healthy(self) -> bool:
        """Whether the primary is online and has the data."""
        return self.is_online(self.primary) and self.reports(self.primary, "Ready")

    @property
    def use_standby_command(self) -> str:
        """The command that promotes a copy of this volume."""
        return f"edgekube volume use-standby {self.spec.claim_name} -n {self.spec.claim_namespace}"

    def report(self, node: str) -> VolumeNodeStatus | None:
        """Return a node's report, unless its epoch is outdated."""
        return report_of(self.volume, node)

    def reports(self, node: str, data_state: str) -> bool:
        """Return whether a node reports a state, such as Ready."""
        return (report := self.report(node)) is not None and report.state == data_state

    def has_newer_data(self, node: str) -> bool:
        """Return whether a node reports a later epoch, which happens after the server was restored."""
        return (report := self.report(node)) is not None and report.epoch > self.spec.epoch

    def is_online(self, node: str) -> bool:
        """Return whether a node exists and is Ready."""
        return node in self.nodes and is_node_ready(self.nodes[node])

    def is_written_off(self, node: str) -> bool:
        """Return whether an administrator has removed a node or tainted it as out of service."""
        return node not in self.nodes or is_out_of_service(self.nodes[node])

    def readiness_changed_at(self, node: str) -> float:
        """Return the Unix time at which a node last went online or offline, or `now` if that is unknown."""
        ready = find_condition(self.nodes[node].status.conditions, "Ready") if node in self.nodes else None
        return parse_time(ready.last_transition_time if ready else "") or self.now


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The next step for a volume. The spec is written last."""

    spec: LocalVolumeSpec
    """The new spec. Without placements, the LocalVolume is deleted."""
    persistent: Volume | None = None
    """The PersistentVolume, if it must be updated."""
    evict: Sequence[core_v1.Pod] = ()
    result: RequestResult | None = None
    """The new `status.result`. None keeps the previous one."""
    message: str = ""
    needs_decision: bool = False
    """Whether the volume fails over only if the owner requests that."""
    event: EventToRecord | None = None
    """An event for the volume's claim."""


def primary_name(volume: LocalVolume) -> str:
    """Return the name of a volume's primary node, or "" if it has none."""
    return primary.node if (primary := primary_of(volume)) else ""


def standby_names(volume: LocalVolume) -> list[str]:
    """Return the names of a volume's standby nodes."""
    return [each.node for each in volume.spec.placements if each.role == "Standby"]


def has_complete_copy(volume: LocalVolume, node: str) -> bool:
    """Return whether a node is a standby, and reports a copy of the current epoch."""
    report = report_of(volume, node)
    return node in standby_names(volume) and report is not None and report.state == "Ready"


def must_join(volume: LocalVolume, promotion: VolumeTransition) -> bool:
    """Return whether a volume has yet to follow the owner's promotion of another volume of its pods."""
    spec = volume.spec
    target = promotion.to_node
    placement = placement_of(volume, target)
    if (
        primary_name(volume) != promotion.from_node
        or not placement
        or placement.role in {"Primary", "Deleted"}
    ):
        return False
    if spec.review or spec.transition or (spec.request and spec.request.action != "UseStandby"):
        return False
    report = report_of(volume, target)
    return report is None or report.state == "Ready" or report.has_copy or has_promoted_copy(volume, target)


def copy_on(volume: LocalVolume, node: str) -> StandbyCopy:
    """Return the primary's report about its copy on a node. Other nodes' reports are ignored."""
    report = report_of(volume, primary_name(volume))
    copies = report.standbys if report else ()
    return next((each for each in copies if each.node == node), StandbyCopy(node=node))
