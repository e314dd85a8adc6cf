"""Defines the messages between nodes and the hub, the server component that talks to agents.

Each message is the msgpack array `[version, epoch, seq, kind, body]`. `epoch` is an ID that changes whenever
the sender restarts its numbering. `seq` numbers the sender's messages to one receiver, starting at 1.
Together they reveal gaps, restarts and duplicates.

The body is also msgpack. A body above 1 KiB is compressed with zlib, and `kind` is then negative. A message
of an unknown kind is counted and dropped.
"""

from enum import IntEnum
from typing import Annotated

import msgspec

VERSION = 1
MAX_USED_SERVICES = 1024
"""The maximum number of Services in one USED_SERVICES message."""
MAX_BUNDLED = 64
"""The maximum number of messages in one BUNDLE."""
MAX_MESSAGE_LENGTH = 2048
"""The maximum length of a message in a pod's status or event.

Such a message can quote an image name, a registry's error or a probe's output.
"""
_Label = Annotated[str, msgspec.Meta(max_length=63)]


class MessageKind(IntEnum):
    """The kinds of messages, with the numbers that identify them on the wire."""

    OBJECTS = 1
    """The hub sends changed or deleted objects to one node or to all nodes."""
    SNAPSHOT_END = 2
    """The hub ends a resync. The node deletes the objects that the message does not list."""
    RESYNC = 3
    """A node lists the objects that it has, and requests those that differ."""
    ACK = 4
    """A node acknowledges that it has stored the hub's messages on disk, up to a sequence number."""
    POD_STATUS = 5
    NODE_STATUS = 6
    EVENT = 7
    STATS = 8
    DISCONNECT = 9
    """A node announces that its agent is shutting down cleanly."""
    HELLO = 10
    """The hub announces its current epoch to all nodes."""
    POD_TERMINATED = 11
    """A node reports that a pod has terminated and been cleaned up, so the hub can delete it."""
    REQUEST = 12
    """A node sends a request, such as for a ServiceAccount token. The hub answers with REPLY."""
    REPLY = 13
    WRITTEN = 14
    """The hub confirms that it has written a node's reports, so the node stops repeating them."""
    VOLUME_DELETED = 15
    """A node reports that it has removed the data of a volume that is being deleted."""
    MIRROR_POD = 16
    """A node requests a mirror pod for one of its static pods."""
    CLAIM_EXPANSION = 17
    """A node reports the result of its attempt to expand the volume of a claim."""
    LOCAL_VOLUME_STATUS = 18
    """A node reports the state of its data of a local-path volume."""
    VOLUME_INVENTORY = 19
    """A node lists all data of local-path volumes on its disks."""
    STATS_DELTA = 20
    """A node sends the difference between its metrics summary and the previous one."""
    STATS_WANTED = 21
    """The hub requests a complete metrics summary, because it lacks the base of a delta."""
    POD_STATUS_WANTED = 22
    """The hub requests the status of some pods again, even if it has not changed."""
    PING = 23
    """The hub checks that a node is still there. The node responds with the same kind of message."""
    COPY_CHECKS = 25
    """A node reports when the standby copies of its volumes were last equal to their data."""
    DUPLICATE_AGENT = 30
    """The hub reports that two agents use this node's key, and names the epoch of the rejected one."""
    USED_SERVICES = 40
    """A node lists the Services whose complete endpoints it needs."""
    BUNDLE = 41
    """A node sends several messages in one."""
    TUNNEL_CHANGED = 70
    """The hub notifies a node that the reply to its TunnelRequest has changed."""


class DuplicateAgent(msgspec.Struct, array_like=True, frozen=True):
    """The server's notice that two agents are running with the same node's key.

    `epoch` is the ID of the agent process that started second.
    """

    epoch: str


class Envelope(msgspec.Struct, array_like=True, frozen=True):
    """The outer structure of every message between a node and the server.

    It wraps the encoded body. `epoch` is an ID that changes whenever the sender restarts its numbering.
    """

    version: int
    epoch: str
    seq: int
    kind: int
    body: bytes


class ObjectDelta(msgspec.Struct, array_like=True, frozen=True):
    """A changed or deleted object in a message to a node.

    `raw` is the object as JSON, or empty if the object was deleted.
    """

    path: str
    """The API version and plural name, such as `v1/pods` or `discovery.k8s.io/v1/endpointslices`."""
    namespace: str
    name: str
    version: str
    """Identifies the content. Equal versions of an object mean equal content. Nodes treat it as opaque."""
    raw: bytes

    @property
    def key(self) -> str:
        """The string that identifies the object when a node and the server compare versions.

        Its form is `path/namespace/name`, where `path` is the API version and resource, such as `v1/pods`.
        """
        return f"{self.path}/{self.namespace}/{self.name}"


class Objects(msgspec.Struct, array_like=True, frozen=True):
    """A message in which the server sends changed and deleted API objects to nodes."""

    deltas: tuple[ObjectDelta, ...]


class SnapshotEnd(msgspec.Struct, array_like=True, frozen=True):
    """The message that ends a resynchronization. It lists the objects that the node should have.

    `digest` maps `path/namespace/name` to the version of each object. `path` is the API version and resource,
    such as `v1/pods`.
    """

    digest: dict[str, str]
    equal_buckets: bytes
    """The numbers of the buckets whose checksums matched (see `protocol.digest`).

    Their objects are up to date and are omitted from `digest`.
    """
    broadcast_seq: int
    """The sequence number of the last broadcast that the snapshot includes."""
    kept: tuple[str, ...] = ()
    """The keys of further objects that the node keeps if it has them, because objects are quarantined."""


class UsedServices(msgspec.Struct, array_like=True, frozen=True):
    """A message in which a node lists the Services whose complete endpoints it needs.

    Each Service is a (namespace, name) pair. If `services` is None, the node needs all Services.
    """

    services: Annotated[tuple[tuple[_Label, _Label], ...], msgspec.Meta(max_length=MAX_USED_SERVICES)] | None


class Resync(msgspec.Struct, array_like=True, frozen=True):
    """A message in which a node lists its objects, so that the server sends those that differ.

    `digest` maps `path/namespace/name` to the version of each object. `path` is the API version and resource,
    such as `v1/pods`.
    """

    digest: dict[str, str]
    checksums: bytes
    """The checksums of the node's buckets (see `protocol.digest`).

    If they are present, the objects in the buckets are omitted from `digest`.
    """
    used: UsedServices


class Bundle(msgspec.Struct, array_like=True, frozen=True):
    """A message in which a node sends several other messages at once.

    A bundle has no sequence number of its own. Its messages cannot be compressed or be bundles themselves.
    """

    messages: Annotated[tuple[Envelope, ...], msgspec.Meta(max_length=MAX_BUNDLED)]


class PodStatusReport(msgspec.Struct, array_like=True, frozen=True):
    """A message in which a node reports a pod's complete status as JSON."""

    namespace: str
    name: str
    uid: str
    status: bytes


class PodTerminated(msgspec.Struct, array_like=True, frozen=True):
    """A message in which a node reports that a pod has been stopped and cleaned up."""

    namespace: str
    name: str
    uid: str


class VolumeDeleted(msgspec.Struct, array_like=True, frozen=True):
    """A message in which a node reports that it has removed the data of a PersistentVolume."""

    name: str
    uid: str


class LocalVolumeReport(msgspec.Struct, array_like=True, frozen=True):
    """A message in which a node reports its entry in the status of a LocalVolume."""

    name: str
    uid: str
    role: str
    """The node's role that the report refers to."""
    status: bytes
    """A VolumeNodeStatus as JSON. Its times refer to the node's clock."""
    sent_at: float = 0.0
    """The node's Unix time when it sent the message, which lets the hub convert those times."""


class CopyChecks(msgspec.Struct, array_like=True, frozen=True):
    """A message in which a primary confirms its standby copies. Times are seconds on its monotonic clock."""

    times: tuple[tuple[int, int], ...]
    """The ID of each copy, and the last time at which it was equal to the volume."""
    sent_at: int = 0


class VolumeInventoryReport(msgspec.Struct, array_like=True, frozen=True):
    """A message in which a node lists all data of local-path volumes on its disks."""

    status: bytes
    """A VolumeInventoryStatus as JSON."""


class ClaimExpansion(msgspec.Struct, array_like=True, frozen=True):
    """A message in which a node reports its attempt to expand the volume of a PersistentVolumeClaim."""

    namespace: str
    name: str
    uid: str
    size_bytes: int
    error: str = ""
    """The reason why the expansion failed, or "" if it succeeded."""
    is_infeasible: bool = False
    """Whether the error shows that a retry with the same size cannot succeed."""


class MirrorPod(msgspec.Struct, array_like=True, frozen=True):
    """A message in which a node requests a mirror pod. It contains the static pod as JSON."""

    raw: bytes


class NodeStatusReport(msgspec.Struct, array_like=True, frozen=True):
    """A message in which a node reports its status, as a Node object in JSON.

    The object has the labels, annotations, taints and status that the agent reports.
    """

    raw: bytes


class EventReport(msgspec.Struct, array_like=True, frozen=True):
    """A message in which a node reports a Kubernetes Event about itself or one of its objects.

    `type` is Normal or Warning.
    """

    path: str
    namespace: str
    name: str
    uid: str
    field_path: str
    type: str
    reason: str
    message: str
    count: int
    first: str
    last: str
    first_microseconds: int = 0
    """The Unix time of the first occurrence in microseconds, which orders events within one second."""


class StatsReport(msgspec.Struct, array_like=True, frozen=True):
    """A message with a node's metrics, as JSON in the format of the kubelet's summary API."""

    summary: bytes


class StatsDelta(msgspec.Struct, array_like=True, frozen=True):
    """A message with the changes in a node's metrics since its previous metrics summary.

    `base` is the CRC-32 of that previous summary. See `protocol.stats_delta`.
    """

    base: int
    changes: bytes


class StatsWanted(msgspec.Struct, array_like=True, frozen=True):
    """An empty message with which the server requests a node's complete metrics summary."""


class Ping(msgspec.Struct, array_like=True, frozen=True):
    """An empty message that a node must send back to the server."""


class PodStatusWanted(msgspec.Struct, array_like=True, frozen=True):
    """The server's request that a node send the status of the pods with these UIDs again."""

    uids: tuple[str, ...]


class Ack(msgspec.Struct, array_like=True, frozen=True):
    """A node's acknowledgment that it has stored the server's messages on disk.

    `node_seq` is the sequence number of the last stored message from the node's own MQTT topic.
    `broadcast_seq` is the same for the topic that all nodes share.
    """

    epoch: str
    node_seq: int
    broadcast_seq: int


class Written(msgspec.Struct, array_like=True, frozen=True):
    """The server's confirmation that it has stored a node's reports, such as pod statuses.

    `seqs` holds the sequence numbers of those reports. `epoch` identifies the agent process that sent them,
    and changes whenever the agent restarts.
    """

    epoch: str
    seqs: tuple[int, ...]


class Request(msgspec.Struct, array_like=True, frozen=True):
    """A request from a node to the server, such as for a ServiceAccount token.

    `subject` names the type of request and determines the format of `body`. The node chooses `id`, and does
    not reuse it until the agent restarts.
    """

    id: int
    subject: str
    body: bytes


class Reply(msgspec.Struct, array_like=True, frozen=True):
    """The server's reply to the node's request that has the same `id`.

    `error` is a human-readable message, or "" if the request succeeded and `body` contains the result.
    """

    id: int
    error: str
    body: bytes


TOKEN_REQUEST = "token"  # noqa: S105 - not a secret
"""The subject of a REQUEST whose body is a TokenRequest. The reply is a Token."""


class TokenRequest(msgspec.Struct, array_like=True, frozen=True):
    """A request for a token of the ServiceAccount `namespace/name`, bound to a pod on this node."""

    namespace: str
    name: str
    audience: str
    expiration_seconds: int
    pod: str
    uid: str


class Token(msgspec.Struct, array_like=True, frozen=True):
    """A ServiceAccount token and its expiry in RFC 3339 format."""

    token: str
    expiration_timestamp: str


POD_CERTIFICATE_REQUEST = "pod-certificate"
"""The subject of a REQUEST whose body is a PodCertificateOrder.

The node repeats it until the reply is a PodCertificate.
"""


class PodCertificateOrder(msgspec.Struct, array_like=True, frozen=True):
    """A node's request for the certificate of a `podCertificate` source in a pod's projected volume.

    `source` is the index of that source. `stub` is a PKCS#10 request as base64-encoded DER.
    """

    namespace: str
    pod: str
    uid: str
    volume: str
    source: int
    stub: str


class PodCertificate(msgspec.Struct, array_like=True, frozen=True):
    """A pod's certificate chain in PEM format, and the seconds until it should be renewed."""

    chain: str
    refresh_seconds: float


CERTIFICATE_REQUEST = "certificate"
"""The subject of a REQUEST whose body is a PEM certificate signing request (PKCS#10) for the node's key.

The reply is the PEM certificate.
"""


AUTHORITY_REQUEST = "authority"
"""The subject of a REQUEST whose body is the hash of the server CA that the node trusts, as hex text.

The reply is the hash of the hub's server CA. It changes together with the key for ServiceAccount tokens.
"""


HISTORY_REQUEST = "history"
"""The subject of a REQUEST whose body is a list of PastUsage. The reply is empty."""


class PastUsage(msgspec.Struct, array_like=True, frozen=True):
    """A sample of resource usage that a node recorded while it was offline."""

    age_seconds: int
    cpu_percent: int
    memory_percent: int
    disk_percent: int
    temperature_celsius: int | None


POD_LEASE_REQUEST = "lease"
"""The subject of a REQUEST without a body.

The reply lists the UIDs of the node's `when-offline: stop` pods that may run.
"""


TIME_REQUEST = "time"
"""The subject of a REQUEST without a body. The reply is a ServerTime."""


class ServerTime(msgspec.Struct, array_like=True, frozen=True):
    """The server's Unix time, whether NTP has synchronized it, and the server's uptime."""

    seconds: Annotated[float, msgspec.Meta(ge=0, le=1 << 33)]
    is_synchronized: bool
    uptime_seconds: float
