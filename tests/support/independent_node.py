"""A minimal agent that follows `docs/development/agent-protocol.md` and shares no code with edgekube.

It exists to test that page. If it needs a fact that the page lacks, add the fact to the page first. It may
import only paho-mqtt, msgpack and the standard library.

The node keeps its objects in memory and runs no containers. It does not implement metrics, streams or
failover between brokers.
"""

import asyncio
import json
import secrets
import ssl
import time
import zlib
from contextlib import asynccontextmanager
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from hashlib import blake2b
from itertools import count

import msgpack
from paho.mqtt.client import Client, MQTTv5
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.reasoncodes import ReasonCode

VERSION = 1
COMPRESSION_THRESHOLD_BYTES = 1024
DISCONNECT_WITH_WILL = 0x04
BUCKET_PREFIXES = ("v1/nodes/", "v1/services/", "discovery.k8s.io/v1/endpointslices/")
POLL_SECONDS = 0.002
RESYNC_INTERVAL_SECONDS = 0.5
RESYNC_TIMEOUT_SECONDS = 5.0
REPORT_RETRY_SECONDS = 20.0
REQUEST_TIMEOUT_SECONDS = 10.0


class Kind(IntEnum):
    """The message kinds that this node uses."""

    OBJECTS = 1
    SNAPSHOT_END = 2
    RESYNC = 3
    ACK = 4
    POD_STATUS = 5
    NODE_STATUS = 6
    DISCONNECT = 9
    HELLO = 10
    POD_TERMINATED = 11
    REQUEST = 12
    REPLY = 13
    WRITTEN = 14
    POD_STATUS_WANTED = 22
    PING = 23
    BUNDLE = 41


class State(Enum):
    """The states of the resync."""

    REQUEST_DUE = auto()
    AWAITING_SNAPSHOT = auto()
    IN_SYNC = auto()


class RequestFailed(Exception):
    """The hub answered a request with an error."""


@dataclass
class Report:
    """The newest report about one subject."""

    kind: Kind
    body: list
    seq: int = 0
    due: float = 0.0
    is_confirmed: bool = False

    def repeat(self):
        self.seq = 0
        self.due = 0.0
        self.is_confirmed = False


@dataclass
class Topic:
    """The agent's progress on one of the hub's two topics."""

    name: str
    epoch: str = ""
    """The epoch of the position, or "" if the topic has no position."""
    seq: int = 0
    newest_hub: str = ""
    newest: tuple[int, int] = (0, 0)
    """The connection number and the sequence number of the newest message."""


def bucket_of(key):
    """Return the bucket number of an object, or None if it belongs to no bucket."""
    if key.startswith(BUCKET_PREFIXES) and "@" not in key:
        return zlib.crc32(key.encode()) % 256
    return None


def bucket_checksums(digest):
    """Return the 1,536 bytes of bucket checksums for a digest."""
    sums = [0] * 256
    for key, version in digest.items():
        if (bucket := bucket_of(key)) is not None:
            sums[bucket] ^= int.from_bytes(blake2b(f"{key} {version}".encode(), digest_size=6).digest())
    return b"".join(each.to_bytes(6) for each in sums)


class IndependentNode:
    """One run of an agent, which can connect several times.

    Args:
        cluster: The name of the cluster.
        name: The name of the node.
        port: The port of the broker on 127.0.0.1.
        authority: The path of the certificate of the broker's CA.
        certificate: The path of the client certificate.
        key: The path of the node's private key.

    Attributes:
        objects: The decoded objects by key.
        received: The key of every object that the hub has sent, in order of arrival.
        uses_checksums: Whether RESYNC contains bucket checksums.
        hub_epoch: The epoch of the hub's last message.
    """

    def __init__(self, cluster, name, *, port, authority, certificate, key):
        self.name = name
        self.objects = {}
        self.received = []
        self.uses_checksums = False
        self.hub_epoch = ""
        self.state = State.REQUEST_DUE
        self._port = port
        self._tls = ssl.create_default_context(cafile=authority)
        self._tls.load_cert_chain(certificate, key)
        self._prefix = f"ek/{cluster}/n/{name}"
        self._direct = Topic(f"{self._prefix}/down")
        self._broadcast = Topic(f"ek/{cluster}/all/down")
        self._epoch = secrets.token_hex(6)
        self._seqs = count(1)
        self._request_ids = count(1)
        self._digest = {}
        self._reports = {}
        self._replies = {}
        self._client = None
        self._is_subscribed = False
        self._resync_sent_at = -RESYNC_INTERVAL_SECONDS

    @property
    def in_sync(self):
        """Whether the node is connected and its last resync is complete."""
        return self._is_subscribed and self.state is State.IN_SYNC

    @property
    def unconfirmed(self):
        """The kinds of the reports that the hub has not confirmed."""
        return [report.kind for report in self._reports.values() if not report.is_confirmed]

    @asynccontextmanager
    async def connected(self):
        """Stay connected during the block. Afterward, the broker publishes the will."""
        client = Client(CallbackAPIVersion.VERSION2, client_id=self.name, protocol=MQTTv5)
        client.tls_set_context(self._tls)
        client.will_set(f"{self._prefix}/gone", b"", qos=1)
        client.on_connect = lambda *_: client.subscribe([(self._direct.name, 1), (self._broadcast.name, 1)])
        client.on_subscribe = lambda *_: self._subscribed()
        client.on_message = lambda _client, _userdata, message: self._receive(message)
        client.connect("127.0.0.1", self._port, keepalive=30, clean_start=True)
        self._client = client
        try:
            async with asyncio.TaskGroup() as group:
                task = group.create_task(self._run())
                yield self
                task.cancel()
        finally:
            self._is_subscribed = False
            client.disconnect(ReasonCode(PacketTypes.DISCONNECT, identifier=DISCONNECT_WITH_WILL))
            # paho closes its internal sockets only when the client is freed, so remove the references to it.
            client.on_connect = None
            self._client = None

    def report_node(self, node):
        """Report a Node object, given as a dictionary."""
        self._reports["node"] = Report(Kind.NODE_STATUS, [json.dumps(node).encode()])

    def report_pod(self, pod, status):
        """Report the status of a pod. Both are given as dictionaries."""
        meta = pod["metadata"]
        body = [meta["namespace"], meta["name"], meta["uid"], json.dumps(status).encode()]
        self._reports[meta["uid"]] = Report(Kind.POD_STATUS, body)

    def report_terminated(self, pod):
        """Report that a terminating pod has stopped."""
        meta = pod["metadata"]
        body = [meta["namespace"], meta["name"], meta["uid"]]
        self._reports[meta["uid"]] = Report(Kind.POD_TERMINATED, body)

    async def request(self, subject, body=None):
        """Send a request, and return the decoded reply. A `body` of None is sent as zero bytes.

        Raises:
            RequestFailed: The reply is an error.
            TimeoutError: No reply arrived.
        """
        request_id = next(self._request_ids)
        reply = asyncio.get_running_loop().create_future()
        self._replies[request_id] = reply
        self._send(Kind.REQUEST, [request_id, subject, b"" if body is None else msgpack.packb(body)])
        error, result = await asyncio.wait_for(reply, REQUEST_TIMEOUT_SECONDS)
        if error:
            raise RequestFailed(error)
        return msgpack.unpackb(result)

    def announce_shutdown(self):
        """Send DISCONNECT."""
        self._send(Kind.DISCONNECT, None)

    async def _run(self):
        # Polling keeps all callbacks in the event loop's thread, so the node needs no locks.
        while True:
            if error := self._client.loop(timeout=0):
                raise ConnectionError(f"the connection to the broker failed: {error!r}")
            if self._is_subscribed:
                self._send_due_reports()
                self._send_due_resync()
            await asyncio.sleep(POLL_SECONDS)

    def _subscribed(self):
        self._is_subscribed = True
        self._forget_positions()
        for report in self._reports.values():
            report.due = 0.0
        self.state = State.REQUEST_DUE

    def _forget_positions(self):
        self._direct.epoch = ""
        self._broadcast.epoch = ""

    def _send(self, kind, body):
        self._publish(next(self._seqs), kind, body)

    def _publish(self, seq, kind, body):
        raw = b"" if body is None else msgpack.packb(body)
        if len(raw) > COMPRESSION_THRESHOLD_BYTES:
            kind = -kind
            raw = zlib.compress(raw)
        self._client.publish(
            f"{self._prefix}/up", msgpack.packb([VERSION, self._epoch, seq, kind, raw]), qos=1
        )

    def _send_due_reports(self):
        now = time.monotonic()
        due = [report for report in self._reports.values() if not report.is_confirmed and report.due <= now]
        due = due[:64]
        for report in due:
            report.seq = next(self._seqs)
            report.due = now + REPORT_RETRY_SECONDS
        if len(due) == 1:
            self._publish(due[0].seq, due[0].kind, due[0].body)
        elif due:
            messages = [[VERSION, self._epoch, each.seq, each.kind, msgpack.packb(each.body)] for each in due]
            self._publish(0, Kind.BUNDLE, [messages])

    def _send_due_resync(self):
        waited_seconds = time.monotonic() - self._resync_sent_at
        if self.state is State.AWAITING_SNAPSHOT and waited_seconds > RESYNC_TIMEOUT_SECONDS:
            self._forget_positions()
            self.state = State.REQUEST_DUE
        if self.state is not State.REQUEST_DUE or waited_seconds < RESYNC_INTERVAL_SECONDS:
            return
        digest = self._digest
        checksums = b""
        if self.uses_checksums:
            checksums = bucket_checksums(digest)
            digest = {key: version for key, version in digest.items() if bucket_of(key) is None}
        self._send(Kind.RESYNC, [digest, checksums, [None]])
        self._resync_sent_at = time.monotonic()
        self.state = State.AWAITING_SNAPSHOT

    def _receive(self, message):
        # A real agent drops malformed messages. This one raises an exception, so that the test fails.
        version, epoch, seq, kind, raw, *_ = msgpack.unpackb(message.payload)
        if version != VERSION:
            raise ValueError(f"unsupported protocol version {version}")
        if kind < 0:
            kind = -kind
            raw = zlib.decompress(raw)
        topic = self._direct if message.topic == self._direct.name else self._broadcast
        if not self._advance(topic, epoch, seq=seq, is_hello=kind == Kind.HELLO):
            return
        self._handle(kind, msgpack.unpackb(raw) if raw else None)
        if topic is self._direct and kind in {Kind.OBJECTS, Kind.SNAPSHOT_END}:
            broadcast_seq = self._broadcast.seq if self._broadcast.epoch == epoch else 0
            self._send(Kind.ACK, [epoch, seq, broadcast_seq])

    def _advance(self, topic, epoch, *, seq, is_hello):
        """Follow the steps in "Messages from the hub". Return False if the message must be dropped."""
        hub, connection = epoch.split(".")
        if hub == topic.newest_hub and (int(connection), seq) <= topic.newest:
            return False
        if epoch == topic.epoch and seq <= topic.seq:
            return False
        if epoch != self.hub_epoch and (self.hub_epoch or is_hello):
            for report in self._reports.values():
                report.repeat()
        needs_resync = (epoch != topic.epoch or seq > topic.seq + 1) if topic.epoch else is_hello
        if needs_resync:
            self.state = State.REQUEST_DUE
        self.hub_epoch = epoch
        topic.epoch = epoch
        topic.seq = seq
        topic.newest_hub = hub
        topic.newest = (int(connection), seq)
        return True

    def _handle(self, kind, body):
        match kind, body:
            case Kind.OBJECTS, [deltas, *_]:
                for delta in deltas:
                    self._apply(delta)
            case Kind.SNAPSHOT_END, [digest, equal_buckets, broadcast_seq, kept, *_]:
                self._finish_snapshot(digest, set(equal_buckets), broadcast_seq=broadcast_seq, kept=kept)
            case Kind.WRITTEN, [self._epoch, seqs, *_]:
                for report in self._reports.values():
                    report.is_confirmed |= report.seq in seqs
            case Kind.REPLY, [request_id, error, result, *_]:
                reply = self._replies.pop(request_id, None)
                if reply is not None and not reply.done():
                    reply.set_result((error, result))
            case Kind.PING, _:
                self._send(Kind.PING, [])
            case Kind.POD_STATUS_WANTED, [uids, *_]:
                for uid in self._reports.keys() & set(uids):
                    self._reports[uid].repeat()

    def _apply(self, delta):
        path, namespace, name, version, raw, *_ = delta
        key = f"{path}/{namespace}/{name}"
        self.received.append(key)
        if raw:
            self.objects[key] = json.loads(raw)
            self._digest[key] = version
        else:
            self._delete(key)

    def _delete(self, key):
        self._digest.pop(key, None)
        deleted = self.objects.pop(key, None)
        if deleted is not None and key.startswith("v1/pods/"):
            self._reports.pop(deleted["metadata"]["uid"], None)

    def _finish_snapshot(self, digest, equal_buckets, *, broadcast_seq, kept):
        if self._broadcast.epoch == self.hub_epoch and self._broadcast.seq > broadcast_seq:
            self.state = State.REQUEST_DUE
            return
        self._broadcast.epoch = self.hub_epoch
        self._broadcast.seq = broadcast_seq
        for key in self._digest.keys() - {*digest, *kept}:
            if bucket_of(key) not in equal_buckets:
                self._delete(key)
        if not digest.items() <= self._digest.items():
            self.state = State.REQUEST_DUE
        elif self.state is State.AWAITING_SNAPSHOT:
            self.state = State.IN_SYNC
