"""
What master and nodes say to each other: msgpack arrays, `[version, epoch, seq, kind, body]`.

`epoch` names one run of a sender, `seq` counts its messages to one receiver from 1, so that a gap,
a restart or a duplicate can be told. Bodies are msgpack too, zlib-compressed above 1 KiB (`kind`
is then negative). A message of an unknown kind is counted and dropped.
"""

from enum import IntEnum
from typing import Annotated

import msgspec

VERSION = 1
MAX_USED_SERVICES = 1024
MAX_BUNDLED = 64
_Label = Annotated[str, msgspec.Meta(max_length=63)]


class MessageKind(IntEnum):
    """The kinds of messages, with the numbers that identify them on the wire."""

    OBJECTS = 1
    """hub → node, hub → all: objects that changed or went away."""
    SNAPSHOT_END = 2
    """hub → node: a resync is complete; keys not listed are gone."""
    RESYNC = 3
    """node → hub: here is what I have, send me the difference."""
    ACK = 4
    """node → hub: received and on my disk, up to seq."""
    POD_STATUS = 5
    NODE_STATUS = 6
    EVENT = 7
    STATS = 8
    DISCONNECT = 9
    """node → hub: an orderly shutdown."""
    HELLO = 10
    """hub → all: a new epoch began."""
    POD_TERMINATED = 11
    """node → hub: the pod of that uid has ended and left nothing behind; delete it."""
    REQUEST = 12
    """node → hub: a question (e.g. a ServiceAccount token), answered by REPLY."""
    REPLY = 13
    WRITTEN = 14
    """hub → node: these messages of yours are written; do not repeat them."""
    VOLUME_DELETED = 15
    """node → hub: the data of a volume that is being deleted are removed."""
    MIRROR_POD = 16
    """node → hub: a static pod runs here; show it."""
    STATS_DELTA = 20
    """node → hub: how the summary differs from the one sent before."""
    STATS_WANTED = 21
    """hub → node: that one is not known here; send a whole one."""
    POD_STATUS_WANTED = 22
    """hub → node: send the status of these pods again, even if it has not changed."""
    DUPLICATE_AGENT = 30
    """hub → node: two agents run with this node's key; the one of that epoch is refused."""
    USED_SERVICES = 40
    """node → hub: send me the endpoints of these Services, too."""
    BUNDLE = 41
    """node → hub: several messages as one."""
    TUNNEL_CHANGED = 70
    """hub → node: a TunnelRequest would be answered differently now."""


class DuplicateAgent(msgspec.Struct, array_like=True, frozen=True):
    """Names the agent that came second."""

    epoch: str


class Envelope(msgspec.Struct, array_like=True, frozen=True):
    """The outermost form of every message."""

    version: int
    epoch: str
    seq: int
    kind: int
    body: bytes


class ObjectDelta(msgspec.Struct, array_like=True, frozen=True):
    """An object as a node may see it. `raw` is its JSON, b"" when it is gone."""

    path: str
    """`v1/pods`, `discovery.k8s.io/v1/endpointslices`: apiVersion/plural."""
    namespace: str
    name: str
    version: str
    """Names this content: equal versions of a key mean equal content. Opaque to the node."""
    raw: bytes

    @property
    def key(self) -> str:
        """How digests name the object."""
        return f"{self.path}/{self.namespace}/{self.name}"


class Objects(msgspec.Struct, array_like=True, frozen=True):
    """Body of OBJECTS."""

    deltas: tuple[ObjectDelta, ...]


class SnapshotEnd(msgspec.Struct, array_like=True, frozen=True):
    """Body of SNAPSHOT_END: everything the node should have, `{path/namespace/name: version}`."""

    digest: dict[str, str]
    equal_buckets: bytes
    """Numbers of the buckets (`transport.digest`) whose objects are right as they are, and not in `digest`."""
    broadcast_seq: int
    """The sequence number of the last broadcast that the snapshot includes."""


class UsedServices(msgspec.Struct, array_like=True, frozen=True):
    """Body of USED_SERVICES: namespaces and names; None: all."""

    services: Annotated[tuple[tuple[_Label, _Label], ...], msgspec.Meta(max_length=MAX_USED_SERVICES)] | None


class Resync(msgspec.Struct, array_like=True, frozen=True):
    """Body of RESYNC: everything the node has, `{path/namespace/name: version}`."""

    digest: dict[str, str]
    checksums: bytes
    """Of its buckets (`transport.digest`), whose objects are not in `digest` then."""
    used: UsedServices


class Bundle(msgspec.Struct, array_like=True, frozen=True):
    """Body of BUNDLE, which has no number of its own: messages that are neither compressed nor bundles."""

    messages: Annotated[tuple[Envelope, ...], msgspec.Meta(max_length=MAX_BUNDLED)]


class PodStatusReport(msgspec.Struct, array_like=True, frozen=True):
    """Body of POD_STATUS: the pod's whole status as JSON."""

    namespace: str
    name: str
    uid: str
    status: bytes


class PodTerminated(msgspec.Struct, array_like=True, frozen=True):
    """Body of POD_GONE."""

    namespace: str
    name: str
    uid: str


class VolumeDeleted(msgspec.Struct, array_like=True, frozen=True):
    """Body of VOLUME_GONE."""

    name: str
    uid: str


class MirrorPod(msgspec.Struct, array_like=True, frozen=True):
    """Body of MIRROR_POD: the static pod as JSON."""

    raw: bytes


class NodeStatusReport(msgspec.Struct, array_like=True, frozen=True):
    """Body of NODE_STATUS: a Node object's JSON with the labels, annotations, taints and status the agent sees."""

    raw: bytes


class EventReport(msgspec.Struct, array_like=True, frozen=True):
    """Body of EVENT: about an object of this node. `type` is Normal or Warning."""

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
    """Microseconds since the epoch when it first happened: what puts events of one second in order."""


class StatsReport(msgspec.Struct, array_like=True, frozen=True):
    """Body of STATS: the kubelet's summary API shape as JSON."""

    summary: bytes


class StatsDelta(msgspec.Struct, array_like=True, frozen=True):
    """Body of STATS_DELTA (`transport.stats_delta`); `base` is the CRC-32 of the summary before."""

    base: int
    changes: bytes


class StatsWanted(msgspec.Struct, array_like=True, frozen=True):
    """Body of STATS_WANTED."""


class PodStatusWanted(msgspec.Struct, array_like=True, frozen=True):
    """The body of POD_STATUS_WANTED: the UIDs of the pods whose status the hub requests."""

    uids: tuple[str, ...]


class Ack(msgspec.Struct, array_like=True, frozen=True):
    """Body of ACK: the last sequence numbers on disk, of the node's own topic and of the broadcast."""

    epoch: str
    node_seq: int
    broadcast_seq: int


class Written(msgspec.Struct, array_like=True, frozen=True):
    """Body of DONE: sequence numbers of the node's epoch."""

    epoch: str
    seqs: tuple[int, ...]


class Request(msgspec.Struct, array_like=True, frozen=True):
    """Body of REQUEST: `subject` says what `body` is; `id` is the node's own, unique in its epoch."""

    id: int
    subject: str
    body: bytes


class Reply(msgspec.Struct, array_like=True, frozen=True):
    """Body of REPLY: `error` is for people, "" when `body` is the answer."""

    id: int
    error: str
    body: bytes


TOKEN_REQUEST = "token"  # noqa: S105 - the subject of a request
"""Subject of a REQUEST with a TokenRequest; answered with a Token."""


class TokenRequest(msgspec.Struct, array_like=True, frozen=True):
    """Ask for a token of ServiceAccount `namespace/name` bound to a pod of this node; `seconds` to live."""

    namespace: str
    name: str
    audience: str
    expiration_seconds: int
    pod: str
    uid: str


class Token(msgspec.Struct, array_like=True, frozen=True):
    """A token and when it ends (RFC 3339)."""

    token: str
    expiration_timestamp: str


POD_CERTIFICATE_REQUEST = "pod-certificate"
"""Subject of a REQUEST with a PodCertificateOrder, repeated until it is answered with a PodCertificate."""


class PodCertificateOrder(msgspec.Struct, array_like=True, frozen=True):
    """Ask for the certificate of source number `source` of a pod's volume; `stub` is PKCS#10, DER in base64."""

    namespace: str
    pod: str
    uid: str
    volume: str
    source: int
    stub: str


class PodCertificate(msgspec.Struct, array_like=True, frozen=True):
    """A PEM chain, and the seconds after which to ask for the next."""

    chain: str
    refresh_seconds: float


CERTIFICATE_REQUEST = "certificate"
"""Subject of a REQUEST with a PEM certificate request (PKCS#10) of the node's key; answered with the PEM certificate."""


HISTORY_REQUEST = "history"
"""Subject of a REQUEST with a list of PastUsage; the answer is empty."""


class PastUsage(msgspec.Struct, array_like=True, frozen=True):
    """What a board measured some time ago, while it was cut off."""

    age_seconds: int
    cpu_percent: int
    memory_percent: int
    disk_percent: int
    temperature_celsius: int | None


POD_LEASE_REQUEST = "lease"
"""Subject of a REQUEST without a body; answered with the uids of the node's `when-cut-off: stop` pods that may run."""


TIME_REQUEST = "time"
"""Subject of a REQUEST without a body; answered with a ServerTime."""


class ServerTime(msgspec.Struct, array_like=True, frozen=True):
    """What the server's clock says (Unix seconds), whether NTP keeps it right, and how long the server has run."""

    seconds: Annotated[float, msgspec.Meta(ge=0, le=1 << 33)]
    is_synchronized: bool
    uptime_seconds: float
