"""Simulated nodes for simulated_fleet.py.

Each node uses the agent's real NodeLink with its own TLS connection and certificate, but has no kubelet and
writes nothing to disk. Every pod is reported as Running immediately, with the events and statistics that a
real agent would send.
"""

import asyncio
import hashlib
import random
import secrets
import ssl
import struct
import time
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache

import msgspec

from edgekube.agent.kubelet.static_pods.system_pods import DNS, METRICS, system_pod
from edgekube.agent.link import NodeLink, desired_state, desired_state_writer
from edgekube.agent.state.reporter import NodeEvent
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.lib import pki
from edgekube.lib.backoff import Backoff
from edgekube.lib.clock import format_time
from edgekube.protocol import digest
from edgekube.protocol.base import ConnectionState, Disconnected, Message
from edgekube.protocol.options import TransportOptions
from edgekube.protocol.topics import Topics

CLUSTER = "edgekube"
STATS_SECONDS = 60
AGENT = TransportOptions(brokers=(), client_id="")
CONNECT = 1
CONNACK = 2
PUBLISH = 3
PUBACK = 4
SUBSCRIBE = 8
SUBACK = 9
PINGREQ = 12
traffic = Counter()
"""The MQTT bytes that all nodes have sent ("up") and received ("down")."""


def patch_node_link():
    """Patch NodeLink to decode only pods and to skip disk writes, so that 1,000 fit in one process."""

    async def written(_self, _batch):
        await asyncio.sleep(0.01)  # This is roughly how long a write to an SD card takes.
        return True

    desired_state_writer.DesiredStateWriter._write = written
    digest.checksum_of = cache(digest.checksum_of)
    digest.bucket_of = cache(digest.bucket_of)
    desired_state.bucket_of = digest.bucket_of
    for path in desired_state.KINDS.keys() - {"v1/pods"}:
        del desired_state.KINDS[path]


def mqtt_string(value):
    return struct.pack(">H", len(value)) + value.encode()


class LightTransport(asyncio.Protocol):
    """A minimal MQTT 5 client that supports only what a node needs, at a tenth of paho's cost."""

    def __init__(self, name, port, context):
        self.name = name
        self.port = port
        self.context = context
        self.handlers = {}
        self.listeners = []
        self.socket = None
        self.number = 0

    def subscribe(self, topic, handler):
        self.handlers[topic] = handler

    def on_connection_change(self, handler):
        self.listeners.append(handler)

    async def run(self):
        backoff = Backoff(first=0.1, limit=AGENT.max_reconnect_seconds)
        while True:
            with suppress(OSError):
                await asyncio.get_running_loop().create_connection(
                    lambda: self, "127.0.0.1", self.port, ssl=self.context
                )
                backoff.forget("")
                while not (await asyncio.wait([self.lost], timeout=AGENT.keep_alive_seconds))[0]:
                    self.write(PINGREQ << 4, b"")
            await asyncio.sleep(backoff.next("") * (0.5 + random.random()))

    async def publish(self, message, **_options):
        if self.socket is None:
            raise Disconnected(self.name)
        self.number = self.number % 65535 + 1
        self.write(
            PUBLISH << 4 | 2,
            mqtt_string(message.topic) + struct.pack(">HB", self.number, 0) + message.payload,
        )

    def write(self, head, body):
        digits = [len(body) >> 7 * n & 127 | 128 for n in range(max(1, -(-len(body).bit_length() // 7)))]
        traffic["up"] += 1 + len(digits) + len(body)
        if self.socket is not None and not self.socket.is_closing():
            self.socket.write(bytes([head, *digits[:-1], digits[-1] & 127]) + body)

    def connection_made(self, transport):
        self.socket = transport
        self.buffer = bytearray()
        self.lost = asyncio.Future()
        head = mqtt_string("MQTT") + struct.pack(">BBHB", 5, 0b1110, AGENT.keep_alive_seconds, 0)
        self.write(
            CONNECT << 4,
            head
            + mqtt_string(self.name)
            + b"\0"
            + mqtt_string(Topics(CLUSTER).node_will(self.name))
            + mqtt_string(""),
        )

    def connection_lost(self, _error):
        self.socket = None
        self.lost.set_result(None)
        for listener in self.listeners:
            listener(ConnectionState.DISCONNECTED)

    def data_received(self, data):
        traffic["down"] += len(data)
        self.buffer += data
        while len(self.buffer) >= 2:
            digits = next((n for n, digit in enumerate(self.buffer[1:5], 1) if digit < 128), 5)
            end = (
                1
                + digits
                + sum((digit & 127) << 7 * n for n, digit in enumerate(self.buffer[1 : digits + 1]))
            )
            if len(self.buffer) < end:
                return
            head = self.buffer[0]
            body = bytes(self.buffer[1 + digits : end])
            del self.buffer[:end]
            self.handle_packet(head, body)

    def handle_packet(self, head, body):
        if head >> 4 == PUBLISH:
            end = 2 + int.from_bytes(body[:2])
            topic = body[2:end].decode()
            if head & 6:
                self.write(PUBACK << 4, body[end : end + 2])
                end += 2
            self.handlers[topic](Message(topic, body[end + 1 + body[end] :]))
        elif head >> 4 == CONNACK:
            self.write(
                SUBSCRIBE << 4 | 2, b"\0\1\0" + b"".join(mqtt_string(each) + b"\1" for each in self.handlers)
            )
        elif head >> 4 == SUBACK:
            for listener in self.listeners:
                listener(ConnectionState.CONNECTED)


class SimulatedNode:
    """One simulated agent, whose certificate is signed by the broker CA in the folder `tls`."""

    def __init__(self, number, tls, port):
        self.number = number
        self.name = f"board{number:05}"
        self.address = f"10.9.{number // 250}.{number % 250 + 1}"
        self.key = hashlib.sha256(self.name.encode()).hexdigest()
        authority = pki.KeyPair.load(tls / "broker-ca.crt", tls / "broker-ca.key")
        pair = pki.issue(authority, pki.Subject(name=self.key[:32]), datetime.now(UTC))
        (tls / "simulated.pem").write_bytes(pair.key + pair.certificate)
        context = ssl.create_default_context(cafile=tls / "broker-ca.crt")
        context.load_cert_chain(tls / "simulated.pem")
        self.link = NodeLink(LightTransport(self.name, port, context), CLUSTER, self.name, tls / "simulated")
        self.link.service_usage.used_services(())
        self.link.cache.pods.subscribe(self.pod_changed)
        self.pod_cidr = ""
        self.since = format_time(time.time())
        self.started = 0

    @property
    def is_settled(self):
        """True if the node has received its desired state and the server has confirmed all its reports."""
        return self.link.in_sync and not self.link.unconfirmed

    async def run(self):
        self.link.reporter.node_status(msgspec.convert(self.node(), core_v1.Node))
        for part in (DNS, METRICS):
            self.link.reporter.mirror_pod(system_pod(part, self.name))
        async with asyncio.TaskGroup() as group:
            group.create_task(self.link.run())
            await asyncio.sleep(random.random() * STATS_SECONDS)
            while True:
                self.link.reporter.stats(msgspec.json.encode(self.summary()))
                await asyncio.sleep(STATS_SECONDS)

    def pod_changed(self, old, pod):
        if pod is None:
            return
        key = key_of(pod)
        uid = pod.metadata.uid
        if pod.metadata.deletion_timestamp:
            self.link.reporter.event(
                NodeEvent("v1/pods", key, uid, "Normal", "Killing", "Stopping container main")
            )
            self.link.reporter.pod_gone(key, uid)
        elif old is None:
            self.link.reporter.pod_status(key, uid, msgspec.convert(self.status(pod), core_v1.PodStatus))
            for reason in () if pod.spec.host_network else ("Pulled", "Created", "Started"):
                self.link.reporter.event(
                    NodeEvent("v1/pods", key, uid, "Normal", reason, f"{reason} container main")
                )

    def status(self, pod):
        self.started += 1
        now = format_time(time.time())
        own = f"{self.pod_cidr.rpartition('.')[0]}.{self.started % 250 + 2}"
        address = self.address if pod.spec.host_network else own
        kinds = ("PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady")
        return {
            "phase": "Running",
            "hostIP": self.address,
            "hostIPs": [{"ip": self.address}],
            "podIP": address,
            "podIPs": [{"ip": address}],
            "startTime": now,
            "conditions": [{"type": kind, "status": "True", "lastTransitionTime": now} for kind in kinds],
            "containerStatuses": [
                {
                    "name": each.name,
                    "ready": True,
                    "started": True,
                    "restartCount": 0,
                    "image": each.image,
                    "imageID": f"sha256:{'1' * 64}",
                    "containerID": f"podman://{secrets.token_hex(32)}",
                    "state": {"running": {"startedAt": now}},
                }
                for each in pod.spec.containers
            ],
        }

    def node(self):
        labels = {
            "kubernetes.io/hostname": self.name,
            "kubernetes.io/arch": "arm64",
            "kubernetes.io/os": "linux",
        }
        amounts = {"cpu": "4", "memory": "3884360Ki", "ephemeral-storage": "30466484Ki", "pods": "110"}
        verdicts = dict.fromkeys(
            ("MemoryPressure", "DiskPressure", "PIDPressure", "NetworkUnavailable"), "False"
        )
        times = {"lastHeartbeatTime": self.since, "lastTransitionTime": self.since}
        facts = (
            "bootID machineID systemUUID kernelVersion osImage containerRuntimeVersion kubeletVersion "
            "kubeProxyVersion"
        )
        status = {
            "addresses": [
                {"type": "InternalIP", "address": self.address},
                {"type": "Hostname", "address": self.name},
            ],
            "capacity": amounts,
            "allocatable": amounts,
            "conditions": [
                {"type": kind, "status": verdict, "reason": "Simulated", "message": "simulated node", **times}
                for kind, verdict in (verdicts | {"Ready": "True"}).items()
            ],
            "nodeInfo": dict.fromkeys(facts.split(), self.name)
            | {"architecture": "arm64", "operatingSystem": "linux"},
        }
        return {"metadata": {"name": self.name, "labels": labels}, "status": status}

    def summary(self):
        now = format_time(time.time())
        count = random.randrange(10**9)
        usage = {
            "cpu": {"time": now, "usageNanoCores": count // 100, "usageCoreNanoSeconds": count},
            "memory": {"time": now, "usageBytes": count, "workingSetBytes": count},
        }
        pods = [
            {
                "podRef": {"name": meta.name, "namespace": meta.namespace, "uid": meta.uid},
                "startTime": self.since,
                "containers": [{"name": "main", "startTime": self.since, **usage}],
                **usage,
                "network": {"time": now, "name": "eth0", "rxBytes": 1, "txBytes": 1},
            }
            for meta in (pod.metadata for pod in self.link.cache.pods if not pod.spec.host_network)
        ]
        disk = {"time": now, "capacityBytes": 2, "availableBytes": 1, "usedBytes": 1}
        return {"node": {"nodeName": self.name, **usage, "fs": disk}, "pods": pods}
