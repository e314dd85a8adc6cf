"""The resources and types of the edgekube.io group that describe staged rollouts.

`make generate` derives their OpenAPI definitions from these classes, and `kubectl explain` shows the
docstrings.
"""

from typing import Literal

import msgspec

from edgekube.api.edge.pod_rollouts import MaintenanceWindow
from edgekube.api.resource import Resource
from edgekube.api.types import meta_v1

Phase = Literal["Progressing", "Paused", "Blocked", "Complete", "RolledBack"]
ReportedPhase = Literal[Phase, "Failed"]
"""The phase that users see. It also covers the work that remains after the last wave."""
WavePhase = Literal["Pending", "Updating", "Soaking", "Complete", "RolledBack"]
NodeState = Literal[
    "Pending",
    "Downloading",
    "Waiting",
    "Switching",
    "Updated",
    "Failed",
    "Reverting",
    "Offline",
    "Deferred",
    "Pinned",
]
LAST_WAVE = "rest"
"""The name of the wave that holds the nodes that belong to no wave of the policy."""


class _Value(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    pass


class Wave(_Value, frozen=True, kw_only=True):
    """A group of nodes that are updated before the nodes of later waves."""

    name: str
    """The name of the wave, which must be a DNS label."""
    node_selector: meta_v1.LabelSelector | None = None
    """Selects the nodes that may belong to the wave. The default is all nodes of the workload."""
    nodes: int | str = "100%"
    """The size of the wave, as a number or as a percentage of the selected nodes. The default is 100%."""


class RolloutPolicySpec(_Value, frozen=True, kw_only=True):
    """The rules for updating a workload."""

    waves: tuple[Wave, ...] = ()
    """The waves, in order. The remaining nodes form a last wave, which is named rest."""
    soak_seconds: int = 300
    """The time for which a wave's pods must stay ready before the next wave starts. The default is 300."""
    max_failures: int | str = 0
    """The number or percentage of nodes that may fail without causing a rollback. The default is 0.

    A node that is offline or unhealthy after its update counts too, but it only makes the rollout wait.
    """
    ready_timeout_seconds: int = 300
    """The time in which a new pod must become ready, or its node counts as failed. The default is 300."""
    min_ready_seconds: int = 10
    """The time for which a new pod must stay ready before the old one is removed. The default is 10.

    The workload's own minReadySeconds applies if it is larger.
    """
    maintenance_window: MaintenanceWindow | None = None
    """The times at which a node may switch to the new version. The default is any time."""


class RolloutPolicy(_Value, frozen=True, kw_only=True):
    """Describes how to update a workload in waves, and when to roll it back.

    A DaemonSet, Deployment or StatefulSet names a policy of its own namespace in the annotation
    edgekube.io/rollout-policy.
    """

    api_version: str = msgspec.field(default_factory=lambda: "edgekube.io/v1")
    kind: str = msgspec.field(default_factory=lambda: "RolloutPolicy")
    metadata: meta_v1.ObjectMeta = meta_v1.ObjectMeta()
    spec: RolloutPolicySpec = RolloutPolicySpec()
    """The rules for updating a workload."""


class StagedRolloutSpec(_Value, frozen=True, kw_only=True):
    """The requests of the workload's owner."""

    paused: bool = False
    """Whether the rollout is paused. A paused rollout updates no further pods, but it can still roll back."""
    aborted_revision: str = ""
    """The rollout is rolled back if this is the revision that it rolls out."""
    promoted_revision: str = ""
    """The rollout skips its waves and its maintenance window if this is its revision."""
    attempt: int = 0
    """A counter. Increase it to retry a rollout that was rolled back, or the nodes that have failed."""
    pins: dict[str, str] = msgspec.field(default_factory=dict)
    """The revision that each pinned node must run, by node name."""


class WaveStatus(_Value, frozen=True, kw_only=True):
    """The progress of one wave."""

    name: str
    """The name of the wave."""
    phase: WavePhase
    """Pending, Updating, Soaking, Complete or RolledBack."""
    total: int = 0
    """The number of nodes in the wave. It is an estimate until the wave starts."""
    updated: int = 0
    """The number of online nodes that run the new revision."""
    failed: int = 0
    """The number of nodes on which the update has failed."""
    offline: int = 0
    """The number of nodes that are offline."""


class NodeProgress(_Value, frozen=True, kw_only=True):
    """The progress of one node."""

    name: str
    """The name of the node."""
    state: NodeState
    """Pending, Downloading, Waiting, Switching, Updated, Failed, Reverting, Offline, Deferred or Pinned.

    A deferred node is online, but cannot be updated now, for example because its disk is full.
    """
    wave: str = ""
    """The name of the node's wave. A node has none if it is pinned, or if the change does not affect it."""
    revision: str = ""
    """The revision that the node runs. If its pods differ, this is the one that is being replaced."""
    reason: str = ""
    """The reason for the state, in CamelCase."""
    message: str = ""
    """A sentence that explains the state."""
    soaked: bool = False
    """Whether the new revision has stayed ready on this node for the policy's soakSeconds."""
    proven: bool = False
    """Whether it has stayed ready for another hour. The node's outage then no longer delays the rollout."""
    carried_over: bool = False
    """Whether the node keeps its result from the previous rollout. It then belongs to no wave."""
    has_run: bool = False
    """Whether a pod has ever run on this node. A new override for it then goes through the waves."""
    settled_boot: str = ""
    """The ID of a boot of the node that no longer explains a crash. It is set only during an update."""
    was_down: bool = False
    """Whether the node's pod was already failing before its update."""
    needs_repair: bool = False
    """Whether the node's fallback has failed, and no revision has worked there for a whole soak since."""
    has_begun: bool = False
    """Whether a change to the machine may have begun, and has neither passed its soak nor failed."""
    fallback_revision: str = ""
    """The last stable revision that worked on this node. The node returns to it after a failure."""
    fallback_failed: bool = False
    """Whether the node could not return to its fallback, so that it goes directly to the next revision."""


class HistoryEntry(_Value, frozen=True, kw_only=True):
    """A decision about a rollout, a wave or a node."""

    time: str
    """The time of the decision, in RFC 3339 format."""
    revision: str
    """The revision that was being rolled out."""
    subject: str
    """rollout, wave/NAME or node/NAME."""
    state: str
    """The new phase or state of the subject."""
    reason: str = ""
    """The reason for the state, in CamelCase."""
    message: str = ""
    """A sentence that explains the state."""


class ImageDigest(_Value, frozen=True, kw_only=True):
    """The content of one image of a revision."""

    revision: str
    """The revision."""
    image: str
    """The name of the image in the pod template."""
    digest: str
    """The digest of the image, which covers all of its architectures."""
    pushed: bool = False
    """Whether the image was pushed to the cluster."""
    reported_by: str = ""
    """The only node that has reported this digest. It is empty once the digest is confirmed."""


class StagedRolloutStatus(_Value, frozen=True, kw_only=True):
    """The progress of the workload's latest rollout."""

    workload_kind: str = ""
    """DaemonSet, Deployment or StatefulSet."""
    workload_name: str = ""
    """The name of the workload."""
    workload_generation: int = 0
    """The metadata.generation of the workload that this status describes."""
    observed_generation: int = 0
    """The metadata.generation of the StagedRollout that this status describes."""
    policy: str = ""
    """The name of the RolloutPolicy."""
    phase: Literal[Phase, ""] = ""
    """Progressing, Paused, Blocked, Complete or RolledBack. It is empty until the first status is written.

    Complete means that no wave remains. The column PHASE of kubectl get also covers the pods.
    """
    reason: str = ""
    """The reason for the phase, in CamelCase."""
    message: str = ""
    """A sentence that explains the phase."""
    config_obstacle: str = ""
    """The reason why the latest change cannot be rolled out, such as a missing ConfigMap."""
    config_drift: str = ""
    """A sentence that names a ConfigMap, a Secret or a pushed image that differs from what the pods use."""
    revision: str = ""
    """The hash of the workload's current pod template."""
    stable_revision: str = ""
    """The latest revision whose rollout has completed. A rollback returns to it."""
    previous_revision: str = ""
    """The revision that was stable when this rollout started."""
    stable_order: tuple[str, ...] = ()
    """The revisions that have been stable, oldest first. An undo changes the order only if it completes."""
    tested_revision: str = ""
    """The latest stable revision that has worked on any node. It is the first fallback of a new node."""
    needs_pods: bool = False
    """Whether the workload has replicas or selects a node. Its revision must then work on some node."""
    waves_deferred: bool = False
    """Whether the revision was released without pods. Its waves start when the workload needs several."""
    withdrawn_revisions: tuple[str, ...] = ()
    """The revisions that were rolled back or undone. Nodes leave them without waiting for a window."""
    revisions: dict[str, int] = msgspec.field(default_factory=dict)
    """The number that kubectl rollout history shows for each revision."""
    attempt: int = 0
    """The spec.attempt that this status describes."""
    repeats: int = 0
    """The number of times that an earlier revision was applied again. Its old trials then no longer count."""
    images: tuple[str, ...] = ()
    """The container images of the workload's current pod template."""
    image_digests: tuple[ImageDigest, ...] = ()
    """The known digests of the images of each revision."""
    started_at: str = ""
    """The time at which this rollout started, in RFC 3339 format."""
    waves: tuple[WaveStatus, ...] = ()
    """The progress of each wave, in order."""
    nodes: tuple[NodeProgress, ...] = ()
    """The progress of each node, sorted by name."""
    former_waves: dict[str, str] = msgspec.field(default_factory=dict)
    """The finished wave of each node that has left the waves, by node name. It returns to that wave."""
    absent_nodes: dict[str, str] = msgspec.field(default_factory=dict)
    """The fallback revision of each tainted node that has lost a DaemonSet's pod, by node name."""
    unproven_nodes: tuple[str, ...] = ()
    """The nodes that began security updates which then passed no wave. They get the next ones first."""
    replacements: dict[str, str] = msgspec.field(default_factory=dict)
    """The node of each pod that may have to be created again, by pod name.

    The new pod prefers that node, and gets the revision that the node must run.
    """
    local_replacements: dict[str, str] = msgspec.field(default_factory=dict)
    """Like replacements, but the new pod gets the stable revision if its node no longer accepts it."""
    returning_pods: tuple[str, ...] = ()
    """The entries of replacements that are rolled back on their node, although it is cordoned or tainted."""
    data_revisions: dict[str, str] = msgspec.field(default_factory=dict)
    """The unfinished revision that may have written to each PersistentVolumeClaim, by claim name.

    A new pod with such a claim gets that revision on any node, so that no older version starts on the data.
    The key node/NAME stands for the hostPath volumes of a node.
    """
    history: tuple[HistoryEntry, ...] = ()
    """The latest 40 decisions of this and earlier rollouts, oldest first."""


class StagedRollout(_Value, frozen=True, kw_only=True):
    """Shows and controls the rollout of one workload that names a RolloutPolicy.

    The server creates it with a name such as daemonset-NAME, and deletes it with the workload.
    """

    api_version: str = msgspec.field(default_factory=lambda: "edgekube.io/v1")
    kind: str = msgspec.field(default_factory=lambda: "StagedRollout")
    metadata: meta_v1.ObjectMeta = meta_v1.ObjectMeta()
    spec: StagedRolloutSpec = StagedRolloutSpec()
    """The requests of the workload's owner."""
    status: StagedRolloutStatus = StagedRolloutStatus()
    """The progress of the workload's latest rollout."""


ROLLOUT_POLICIES = Resource(
    "edgekube.io", "v1", "RolloutPolicy", "rolloutpolicies", RolloutPolicy, singular="rolloutpolicy"
)
STAGED_ROLLOUTS = Resource(
    "edgekube.io",
    "v1",
    "StagedRollout",
    "stagedrollouts",
    StagedRollout,
    singular="stagedrollout",
    subresources=("status",),
)

RESOURCES = (ROLLOUT_POLICIES, STAGED_ROLLOUTS)
