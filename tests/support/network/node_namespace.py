"""A test node with Service rules and three pods, each an echo server in its own network namespace.

Tests are written once, with IPv4 addresses. An `IpFamily` translates the addresses to IPv6, and translates
those in the responses back.
"""

import socket
import subprocess
import threading
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address, IPv6Address, IPv6Network
from pathlib import Path

from edgekube.host.network import netns
from edgekube.host.network.base import ANY_IPV6, Attachment, Backend, ForwardingRule, Frontend, Transport
from edgekube.host.network.config import NodeNetworkConfig
from edgekube.host.network.nftables.service_layout import ClusterCidrs
from edgekube.host.network.nftables.service_rules import NftablesServiceRules
from edgekube.host.network.peer_routes import RoutingMode
from edgekube.host.network.pods.linux import LinuxPodNetwork
from tests.support.network.interfaces import skip_duplicate_address_detection, wait_for_carrier

TCP = Transport.TCP
UDP = Transport.UDP
SCTP = Transport.SCTP
ADDRESSING = NodeNetworkConfig(
    pod_cidr="10.244.1.0/28",
    cluster_cidr="10.244.0.0/16",
    service_cidr="10.96.0.0/16",
    addresses=("10.96.0.10",),
)
MAPPED = IPv6Network("fd64::/96")
"""The IPv6 network that IPv4 addresses are mapped into, as its last four bytes. Pods use their own /64s."""
DUAL = replace(
    ADDRESSING,
    pod_cidr6="fd00:10:244:1::/64",
    cluster_cidr6="fd00:10:244::/48",
    service_cidr6="fd64::a60:0/112",
    addresses=("10.96.0.10", "fd64::a60:a"),
)


@dataclass(frozen=True)
class IpFamily:
    """Translates the IPv4 addresses of a test to and from the IP family under test."""

    name: str = "ip"
    six: bool = False

    @property
    def family(self) -> socket.AddressFamily:
        return socket.AF_INET6 if self.six else socket.AF_INET

    def at(self, text: str) -> str:
        """Translate an IPv4 address or CIDR to this family. IPv6 input is returned unchanged."""
        if not self.six or ":" in text or not text:
            return text
        if text == "0.0.0.0":
            return ANY_IPV6
        address, slash, bits = text.partition("/")
        found = str(MAPPED[int(IPv4Address(address))])
        if address.startswith("10.244."):
            prefix = IPv6Network(f"fd00:10:244:{address.split('.')[2]}::/64")
            found = str(prefix[1] if address.endswith(".1") else prefix[int(IPv4Address(address))])
        return f"{found}/{int(bits) + 96}" if slash else found

    def to_ipv4(self, text: str) -> str:
        """Translate an address that an echo server reported back to IPv4."""
        if not self.six:
            return text
        number = int(IPv6Address(text))
        gateway = (number >> 80) == int(IPv6Address("fd00:10:244::")) >> 80 and number & 0xFFFFFFFF == 1
        return f"10.244.{(number >> 64) & 0xFF}.1" if gateway else str(IPv4Address(number & 0xFFFFFFFF))

    def translate_frontend(self, frontend: Frontend) -> Frontend:
        return frontend._replace(address=self.at(frontend.address))

    def translate_rule(self, forwarding: ForwardingRule) -> ForwardingRule:
        def all_of(backends: tuple[Backend, ...]) -> tuple[Backend, ...]:
            return tuple(backend._replace(address=self.at(backend.address)) for backend in backends)

        return replace(
            forwarding,
            backends=all_of(forwarding.backends),
            internal_backends=all_of(forwarding.internal_backends),
            source_ranges=tuple(map(self.at, forwarding.source_ranges)),
        )


IPV4 = IpFamily()
IPV6 = IpFamily("ip6", six=True)


class TranslatedRules(NftablesServiceRules):
    """Service rules that accept IPv4 addresses and translate them to the family under test."""

    dialect = IPV4

    async def replace(self, rules: Mapping[Frontend, ForwardingRule]) -> None:
        await super().replace(self._translate(rules))

    async def change(self, put: Mapping[Frontend, ForwardingRule], drop: Collection[Frontend]) -> None:
        await super().change(
            self._translate(put), [self.dialect.translate_frontend(frontend) for frontend in drop]
        )

    def _translate(self, rules: Mapping[Frontend, ForwardingRule]) -> dict[Frontend, ForwardingRule]:
        return {
            self.dialect.translate_frontend(where): self.dialect.translate_rule(what)
            for where, what in rules.items()
        }


def linux(namespace: Path, tmp_path: Path, *, mode: RoutingMode = RoutingMode.AUTO) -> LinuxPodNetwork:
    return LinuxPodNetwork(replace(ADDRESSING, mode=mode), tmp_path, prefix=f"{namespace.name}-")


def linux6(namespace: Path, tmp_path: Path) -> LinuxPodNetwork:
    """Return a dual-stack pod network."""
    return LinuxPodNetwork(DUAL, tmp_path, prefix=f"{namespace.name}-")


@dataclass
class Servers:
    """Echo servers that respond with their name and the client address that they see."""

    dialect: IpFamily = IPV4
    sockets: list[socket.socket] = field(default_factory=list)
    threads: list[threading.Thread] = field(default_factory=list)

    def start(self, where: Path, name: str, *, address: str = "0.0.0.0", port: int = 8080) -> None:
        family = self.dialect.family
        for kind, work in ((socket.SOCK_STREAM, self._tcp), (socket.SOCK_DGRAM, self._udp)):
            sock = netns.run_inside(where, lambda kind=kind: socket.socket(family, kind))
            sock.bind((self.dialect.at(address), port))
            if kind == socket.SOCK_STREAM:
                sock.listen(400)
            self.sockets.append(sock)
            thread = threading.Thread(target=work, args=(sock, name))
            thread.start()
            self.threads.append(thread)

    def _tcp(self, listener: socket.socket, name: str) -> None:
        while True:
            try:
                connection, client = listener.accept()
            except OSError:
                return
            threading.Thread(target=self._serve, args=(connection, self._answer(name, client[0]))).start()

    def _serve(self, connection: socket.socket, answer: str) -> None:
        with connection:
            connection.settimeout(20)
            try:
                while connection.recv(100):
                    connection.sendall(answer.encode())
            except OSError:
                return

    def _udp(self, sock: socket.socket, name: str) -> None:
        while True:
            try:
                data, client = sock.recvfrom(100)
            except OSError:
                return
            if not data:
                return
            sock.sendto(self._answer(name, client[0]).encode(), client)

    def _answer(self, name: str, client: str) -> str:
        return f"{name} {self.dialect.to_ipv4(client)}"

    def stop(self) -> None:
        for sock in self.sockets:
            # This wakes up accept(). It also wakes up recvfrom(), although it raises an error for UDP.
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        for thread in self.threads:
            thread.join(5)
        for sock in self.sockets:
            sock.close()


@dataclass
class Node:
    """A node with Service rules and three pods that run echo servers."""

    network: LinuxPodNetwork
    rules: TranslatedRules
    namespace: Path
    pods: list[Attachment]
    servers: Servers
    dialect: IpFamily = IPV4

    def backends(self, *numbers: int) -> tuple[Backend, ...]:
        return tuple(Backend(self.pods[number].address, 8080, local=True) for number in numbers)

    def ask(
        self,
        frontend: Frontend,
        *,
        pod: int | None = None,
        times: int = 1,
        address: str = "",
        where: Path | None = None,
        timeout: float = 10,
    ) -> list[str]:
        inside = where or (Path(self.pods[pod].netns) if pod is not None else self.namespace)
        target = (self.dialect.at(address or frontend.address), frontend.port)

        def ask_all() -> list[str]:
            answers = []
            with ExitStack() as clients:
                for _ in range(times):
                    client = clients.enter_context(connected(target, frontend.transport, timeout=timeout))
                    client.send(b"?")
                    answers.append(client.recv(100).decode())
                    # A UDP socket keeps its port. A later socket with that port would join its flow.
                    if frontend.transport is TCP:
                        client.close()
            return answers

        return netns.run_inside(inside, ask_all)

    @contextmanager
    def outsider(self, *routes: str) -> Iterator[Path]:
        """Create a host at 10.50.0.2 on a LAN with this node, and yield its network namespace.

        The host sends traffic for `routes` through the node, which is 10.50.0.1.
        """
        other = Path(f"{self.namespace}-lan")
        netns.create(other)
        node_address = self.dialect.at("10.50.0.1")
        host_address = self.dialect.at("10.50.0.2")
        size, nodad = (120, " nodad") if self.dialect.six else (24, "")
        routes = tuple(map(self.dialect.at, routes))

        def run(where: Path, command: str) -> None:
            netns.run_inside(where, lambda: subprocess.run(command.split(), check=True, timeout=10))

        try:
            run(self.namespace, f"ip link add lan0 type veth peer name lan0 netns {other.name}")
            for where in (self.namespace, other):
                skip_duplicate_address_detection(where, "lan0")
            for where, command in (
                (self.namespace, f"ip addr add {node_address}/{size} dev lan0{nodad}"),
                (self.namespace, "ip link set lan0 up"),
                (other, f"ip addr add {host_address}/{size} dev lan0{nodad}"),
                (other, "ip link set lan0 up"),
                # These routes act as a default route. Without one, the node would send no packet to
                # translate.
                *((self.namespace, f"ip route add {route} via {host_address}") for route in routes),
                *((other, f"ip route add {route} via {node_address}") for route in routes),
            ):
                run(where, command)
            for where in (self.namespace, other):
                wait_for_carrier(where, "lan0")
            yield other
        finally:
            netns.remove(other)

    def nft(self, *arguments: str, stdin: str = "") -> str:
        return subprocess.run(
            ["nft", *arguments], check=True, capture_output=True, text=True, input=stdin, timeout=20
        ).stdout


def ask(target: tuple[str, int], transport: Transport, *, timeout: float = 10) -> str:
    with closing(connected(target, transport, timeout=timeout)) as client:
        client.send(b"?")
        return client.recv(100).decode()


def connected(target: tuple[str, int], transport: Transport, *, timeout: float = 10) -> socket.socket:
    family = socket.AF_INET6 if ":" in target[0] else socket.AF_INET
    client = socket.socket(family, socket.SOCK_STREAM if transport is TCP else socket.SOCK_DGRAM)
    client.settimeout(timeout)
    try:
        client.connect(target)
    except OSError:
        client.close()
        raise
    return client


def nftables(dialect: IpFamily = IPV4) -> TranslatedRules:
    six = {"service_cidr6": DUAL.service_cidr6, "cluster_cidr6": DUAL.cluster_cidr6} if dialect.six else {}
    rules = TranslatedRules(ClusterCidrs(service_cidr="10.96.0.0/16", cluster_cidr="10.244.0.0/16", **six))
    rules.dialect = dialect
    return rules


@asynccontextmanager
async def node_in(namespace: Path, tmp_path: Path, dialect: IpFamily = IPV4) -> AsyncIterator[Node]:
    network = linux6(namespace, tmp_path) if dialect.six else linux(namespace, tmp_path)
    await network.prepare()
    rules = nftables(dialect)
    servers = Servers(dialect)
    pods = []
    for number in range(3):
        pod = await network.attach(f"uid-{number}", f"pod-{number}", sysctls={})
        pods.append(pod)
        servers.start(Path(pod.netns), f"pod-{number}")
    await rules.replace({})
    yield Node(network, rules, namespace, pods, servers, dialect)
    servers.stop()
    rules.close()
    network.close()


def names(answers: list[str]) -> Counter[str]:
    return Counter(answer.split()[0] for answer in answers)
