"""Reports the listening sockets of a ready pod, but only if a Service or a host port leads to a closed port.

A port whose app does not accept the waiting connections is reported too.

The sockets are read from /proc/PID/net (see proc_net(5)), so the pod receives no connection. The server
decides whether a closed port is a problem.
"""

import asyncio
import contextlib
import itertools
import re
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.api.edge.listeners import (
    FIRST_EPHEMERAL_PORT,
    IPV4_ONLY,
    NOT_ACCEPTING,
    Listener,
    host_port_targets,
    targets_of,
)
from edgekube.api.helpers.selectors import has_labels
from edgekube.api.types import core_v1

INTERVAL_SECONDS = 10.0
RECHECK_ROUNDS = 4
"""The number of intervals after which a pod whose state has settled is examined again."""
STARTUP_ROUNDS = 7
"""The number of intervals that a pod gets to open its first port. Without a probe, it is ready at once."""
HANGING_ROUNDS = 3
"""The number of intervals for which an app may accept none of its waiting connections."""
MAX_SOCKETS = 256
MAX_UNLISTED = 10
MAX_CONNECTIONS = 2000
"""The number of sockets that are read for each IP family. The kernel lists them in the order of a hash."""
_LISTEN = "0A"
_OPEN = ("01", "08")
"""The states ESTABLISHED and CLOSE_WAIT, in which a connection has no inode until it is accepted."""
_LOOPBACK = r"(0{16}FFFF0000)?.{6}7F|0{24}01000000"
"""Matches 127.0.0.0/8, also in its IPv6 form, and ::1. The kernel prints little-endian 32-bit words."""


class AcceptQueue(NamedTuple):
    """The connections to one TCP port that the kernel has completed, and that the app has not accepted.

    Attributes:
        length: Their number, including those that the client has reset.
        clients: The addresses of the others, in the order in which the kernel lists them.
        is_sample: Whether the pod has too many sockets, so that `clients` may be incomplete.
        stalled_rounds: The number of intervals in which the app has accepted none.
    """

    length: int
    clients: tuple[str, ...] = ()
    is_sample: bool = False
    stalled_rounds: int = 0

    def after(self, earlier: "AcceptQueue | None") -> "AcceptQueue":
        """Return this queue with its `stalled_rounds`, given the queue of one interval earlier."""
        if earlier is None:
            return self
        known = set(earlier.clients)
        kept = [index for index, each in enumerate(self.clients) if each in known]
        # The order is stable, so only clients after the last known one can be beyond the earlier sample.
        compared = self.clients[: kept[-1]] if earlier.is_sample and kept else self.clients
        if earlier.length + sum(each not in known for each in compared) > self.length:
            return self
        has_evidence = bool(kept) or not (self.is_sample or earlier.is_sample)
        return self._replace(stalled_rounds=earlier.stalled_rounds + has_evidence)


def read_listeners(folder: Path, *, ipv4: bool = True) -> Iterator[Listener]:
    """Yield the listening sockets of the network namespace that a folder such as /proc/1/net describes.

    Raises:
        OSError: The process has exited, or has too many sockets.
    """
    for name in (
        *(("tcp", "udp") if ipv4 else ()),
        *(("tcp6", "udp6") if (folder / "tcp6").exists() else ()),
    ):
        with (folder / name).open(encoding="ascii") as table:
            for count, line in enumerate(itertools.islice(table, 1, None)):
                _, local, _, state, _ = line.split(maxsplit=4)
                if name.startswith("tcp") and state != _LISTEN:
                    break  # The kernel lists the listening sockets before the connections.
                if count == MAX_SOCKETS:
                    raise OSError(f"{table.name} has too many sockets")
                address, _, port = local.partition(":")
                yield Listener(int(port, 16), name[:3].upper(), bool(re.fullmatch(_LOOPBACK, address)))


def read_queues(folder: Path, ports: Container[int]) -> dict[int, AcceptQueue]:
    """Return the queues of these ports that are not empty.

    Raises:
        OSError: The process has exited.
    """
    lengths: Counter[int] = Counter()
    clients: defaultdict[int, list[str]] = defaultdict(list)
    is_sample = False
    for path in filter(Path.exists, (folder / "tcp", folder / "tcp6")):
        with path.open(encoding="ascii") as table:
            for count, line in enumerate(itertools.islice(table, 1, None)):
                _, local, client, state, queues, _, _, _, _, inode, _ = line.split(maxsplit=10)
                port = int(local.partition(":")[2], 16)
                if count == MAX_CONNECTIONS:
                    is_sample = True
                    break
                if state == _LISTEN:
                    lengths[port] += int(queues.partition(":")[2], 16) if port in ports else 0
                elif not lengths.total():
                    break
                elif state in _OPEN and inode == "0":
                    clients[port].append(client)
    return {
        port: AcceptQueue(length, tuple(clients[port]), is_sample)
        for port, length in lengths.items()
        if length
    }


def describe(
    targets: set[Listener | None], sockets: set[Listener], *, notes: Mapping[Listener, str]
) -> str | None:
    """Return the message of the pod's condition, or None if all targets of its Services work.

    `notes` holds the text that follows an open socket with a fault.
    """
    sockets = sockets | {each for each in targets if each and each.protocol == "SCTP"}  # They are not read.
    if targets <= sockets and not notes:
        return None
    # The sockets of UDP clients come and go, and each change of the message costs a write.
    others = (
        each for each in sockets - targets if each.protocol == "TCP" or each.port < FIRST_EPHEMERAL_PORT
    )
    listed = [*sorted(sockets & targets), *sorted(others)[:MAX_UNLISTED]]
    return ", ".join(f"{each}{notes.get(each, '')}" for each in listed)


def _targets(pod: core_v1.Pod, services: Iterable[core_v1.Service]) -> set[Listener | None]:
    ports = [
        port
        for service in services
        if service.metadata.namespace == pod.metadata.namespace
        and service.spec.selector
        and has_labels(service.spec.selector, pod.metadata.labels)
        for port in service.spec.ports
    ]
    return set(targets_of(ports, pod))


def _examine(
    worker: PodWorker,
    targets: set[Listener | None],
    *,
    ipv6: set[Listener | None],
    waiting: dict[int, AcceptQueue],
) -> str | None:
    """Return the message of a pod's condition, and update its queues in `waiting`."""
    earlier = dict(waiting)
    waiting.clear()
    pod = worker.pod
    attachment = worker.state.attachment
    reported = (worker.state.listeners or "").split(", ")
    for pid in worker.pids if targets and worker.ready else ():
        with contextlib.suppress(OSError):
            if Path(f"/proc/{pid}/ns/net").samefile(attachment.netns if attachment else "/proc/self/ns/net"):
                folder = Path(f"/proc/{pid}/net")
                sockets = set(read_listeners(folder))
                if pod.spec.runtime_class_name and not sockets:
                    return None  # The runtime may have its own network stack.
                ipv4_only = (sockets & ipv6).difference(read_listeners(folder, ipv4=False) if ipv6 else ())
                notes = dict.fromkeys(ipv4_only, IPV4_ONLY)
                ports = {each.port for each in sockets & targets if each.protocol == "TCP"}
                for port, queue in read_queues(folder, ports).items():
                    waiting[port] = queue.after(earlier.get(port))
                    listener = Listener(port, "TCP")
                    if port not in earlier and f"{listener}{NOT_ACCEPTING}" in reported:
                        # The agent has restarted, and only the pod's condition has kept the evidence.
                        waiting[port] = queue._replace(stalled_rounds=HANGING_ROUNDS)
                    if waiting[port].stalled_rounds >= HANGING_ROUNDS:
                        notes[listener] = NOT_ACCEPTING
                return describe(targets, sockets, notes=notes)
    return None


async def report_closed_ports(workers: Mapping[str, PodWorker], services: Iterable[core_v1.Service]) -> None:
    """Keep the condition PORT_CLOSED of all pods up to date, until canceled."""
    closed_rounds: dict[str, int] = {}
    started: dict[str, tuple[int, ...]] = {}  # The processes of each pod when it last had an open port.
    waiting: dict[str, dict[int, AcceptQueue]] = {}
    for number in itertools.count():
        await asyncio.sleep(INTERVAL_SECONDS)
        previous = closed_rounds
        closed_rounds = {}
        started = {uid: pids for uid, pids in started.items() if uid in previous}
        waiting = {uid: queues for uid, queues in waiting.items() if queues and uid in workers}
        for uid, worker in tuple(workers.items()):
            is_settled = uid in previous and uid not in waiting and not 0 < previous[uid] <= STARTUP_ROUNDS
            if is_settled and number % RECHECK_ROUNDS:
                closed_rounds[uid] = previous[uid]
                continue
            targets = _targets(worker.pod, services) | host_port_targets(worker.pod)
            ipv6 = _targets(worker.pod, (each for each in services if each.spec.ip_families == ("IPv6",)))
            message = _examine(worker, targets, ipv6=ipv6, waiting=waiting.setdefault(uid, {}))
            rounds = 0 if message is None else previous.get(uid, 0) + 1
            if worker.ready:
                closed_rounds[uid] = rounds
            # An open port shows that the app has started, unless it can belong to another program.
            is_alone = len(worker.pids) == 1 and not worker.pod.spec.host_network
            if (message and is_alone) or (targets and message is None):
                started[uid] = tuple(worker.pids)
            has_started = started.get(uid) == tuple(worker.pids)
            if message is None or NOT_ACCEPTING in message or rounds > (1 if has_started else STARTUP_ROUNDS):
                worker.set_listeners(message)
            await asyncio.sleep(0)
