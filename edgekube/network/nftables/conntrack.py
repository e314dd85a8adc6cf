"""
Deletes stale conntrack entries (ctnetlink): those of UDP outlive the backend they were translated to.

A TCP client notices and connects anew; a UDP client goes on with its socket, and the kernel with
its memory, until nobody has sent for two minutes.
"""

import errno
import socket
import struct
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any

from pyroute2.netlink.exceptions import NetlinkError as Refused
from pyroute2.netlink.nfnetlink.nfctsocket import NFCTAttrTuple, NFCTSocket

from edgekube.lib.net.hosts import socket_family
from edgekube.network.base import Backend, ConntrackUsage, Frontend, NetworkError
from edgekube.network.netlink.messages import NetfilterSocket, NetlinkError, attribute, attributes

SYSCTLS = Path("/proc/sys/net/netfilter")
CLOSE_WAIT_SECONDS = 3600
"""As kube-proxy sets it: after the kernel's 60 a client that has closed its half gets no late answer through NAT."""


def keep_half_closed_flows(settings: Path = SYSCTLS) -> None:
    """Raise the timeout of TCP's CLOSE_WAIT in this namespace, where that is allowed; the file comes with NAT's module."""
    file = settings / "nf_conntrack_tcp_timeout_close_wait"
    with suppress(OSError, ValueError):
        if int(file.read_text()) < CLOSE_WAIT_SECONDS:
            file.write_text(str(CLOSE_WAIT_SECONDS))


def conntrack_usage(settings: Path = SYSCTLS) -> ConntrackUsage:
    """Return how full the table of this namespace is (nf_conntrack-sysctl); raises NetworkError."""
    try:
        known, most = (
            int((settings / name).read_text()) for name in ("nf_conntrack_count", "nf_conntrack_max")
        )
    except (OSError, ValueError) as error:
        raise NetworkError(f"the table of connections cannot be read: {error}") from error
    return ConntrackUsage(known, most)


def delete_stale_flows(allowed: Mapping[Frontend, Collection[Backend]]) -> int:
    """
    Delete the flows to these frontends that lead to none of the allowed backends; return how many.

    A few frontends' are asked for one by one, and the kernel passes over all other flows. Of many it lists
    everything once, which is compared undecoded: pyroute2 takes 0.2 ms a flow. So it is with IPv6, whose
    addresses kernels (6.18 too) do not compare rightly.
    """
    by_family: dict[int, dict[Frontend, Collection[Backend]]] = {}
    for frontend, backends in allowed.items():
        by_family.setdefault(socket_family(frontend.address), {})[frontend] = backends
    return sum(
        _delete_one_by_one(some)
        if family == socket.AF_INET and len(some) <= _FEW
        else _delete_in_bulk(family, _stale(family, some))
        for family, some in by_family.items()
    )


_FEW = 4


def _delete_one_by_one(allowed: Mapping[Frontend, Collection[Backend]]) -> int:
    gone = 0
    with _connection() as connection:
        for frontend, backends in allowed.items():
            living = {(backend.address, backend.port) for backend in backends}
            address = None if frontend.is_node_port else frontend.address
            to = NFCTAttrTuple(daddr=address, proto=frontend.transport.value, dport=frontend.port)
            for flow in _flows(connection, tuple_orig=to):
                answering = NFCTAttrTuple.from_netlink(socket.AF_INET, flow.get_attr("CTA_TUPLE_REPLY"))
                if (answering.saddr, answering.sport) not in living:
                    gone += _delete(connection, flow)
    return gone


def delete_pod_flows(address: str) -> int:
    """
    Delete every flow of a pod that is gone; return how many.

    The next pod with that address would inherit them: answers to it pass without being judged.
    """
    # As client, and as server behind whatever translation.
    if ":" in address:
        packed = socket.inet_pton(socket.AF_INET6, address)
        return _delete_in_bulk(
            socket.AF_INET6,
            lambda flow: packed in (_end(flow, way, _SOURCE6)[0] for way in (_ORIGINAL, _REPLY)),
        )
    return sum(_delete_from(socket.inet_aton(address), way) for way in (_ORIGINAL, _REPLY))


def _delete_from(source: bytes, way: int) -> int:
    """Delete the IPv4 flows with that source in one direction, undecoded: a busy pod leaves thousands."""
    ends = attribute(way | _NESTED, attribute(1 | _NESTED, attribute(_SOURCE, source)))
    wanted = ends + attribute(_FILTER | _NESTED, attribute(way, _BY_SOURCE))
    # Kernels before 5.8 ignore the filter.
    return _delete_in_bulk(socket.AF_INET, lambda flow: _end(flow, way, _SOURCE)[0] == source, wanted=wanted)


def delete_unanswered_flows(cidrs: Collection[str]) -> int:
    """Delete the flows that lead into these CIDRs and have had no answer; return how many."""
    networks = [ip_network(cidr) for cidr in cidrs]

    def is_stale(flow: Flow) -> bool:
        if int.from_bytes(flow[_STATUS]) & _SEEN_REPLY:
            return False
        backend = ip_address(_end(flow, _REPLY, _SOURCE)[0] or _end(flow, _REPLY, _SOURCE6)[0])
        return any(backend in network for network in networks)

    return sum(_delete_in_bulk(family, is_stale) for family in set(map(socket_family, cidrs)))


@contextmanager
def _connection() -> Iterator[Any]:
    """Yield a connection to the table of IPv4; the calling thread must not run an event loop."""
    connection = NFCTSocket()
    try:
        yield connection
    except Refused as error:
        raise NetlinkError("flows", error.code) from error
    finally:
        connection.close()


def _flows(connection: Any, **ends: NFCTAttrTuple) -> list[Any]:
    """Return the flows with these ends; kernels before 5.8 list all."""
    ((way, wanted),) = ends.items()
    name = f"CTA_{way.upper()}"
    return [flow for flow in connection.dump(**ends) if wanted.nla_eq(socket.AF_INET, flow.get_attr(name))]


def _delete(connection: Any, flow: Any) -> bool:
    """Delete a flow; return whether it was still there."""
    ends = {"attrs": flow.get_attr("CTA_TUPLE_ORIG")["attrs"]}
    try:
        # With its id, so that a new flow between the same ends is not hit.
        connection.entry("del", tuple_orig=ends, id=flow.get_attr("CTA_ID"))
    except Refused as error:
        if error.code != errno.ENOENT:
            raise
        return False
    return True


_LIST = 1 << 8 | 1
_DELETE = 1 << 8 | 2
_ORIGINAL = 1
_REPLY = 2
_STATUS = 3
_ID = 12
_SEEN_REPLY = 2
_FILTER = 25
_BY_SOURCE = struct.pack("=I", 1)
"""CTA_FILTER, and its flag CTA_FILTER_F_CTA_IP_SRC."""
_SOURCE = 1
_TARGET = 2
_SOURCE6 = 3
_TARGET6 = 4
_SOURCE_PORT = 2
_TARGET_PORT = 3
_NESTED = 0x8000
_HEADER = struct.Struct("=BBH")
_PORT = struct.Struct(">H")

Flow = Mapping[int, bytes]
"""A flow's attributes (ctattr_type), packed."""


def _delete_in_bulk(family: int, is_stale: Callable[[Flow], bool], *, wanted: bytes = b"") -> int:
    header = _HEADER.pack(family, 0, 0)
    with NetfilterSocket(buffer=8 << 20) as netlink:
        found = (attributes(body, _HEADER.size) for body in netlink.dump("flows", _LIST, header + wanted))
        stale = [flow for flow in found if is_stale(flow)]
        for flow in stale:
            which = attribute(_ORIGINAL | _NESTED, flow[_ORIGINAL]) + attribute(_ID, flow[_ID])
            try:
                netlink.request("delete flow", _DELETE, 0, header + which)
            except NetlinkError as error:
                if error.number != errno.ENOENT:
                    raise
    return len(stale)


def _stale(family: int, allowed: Mapping[Frontend, Collection[Backend]]) -> Callable[[Flow], bool]:
    """Return what tells whether a flow leads from a frontend to none of its backends."""
    living = {
        (
            frontend.transport.value,
            b"" if frontend.is_node_port else socket.inet_pton(family, frontend.address),
            _PORT.pack(frontend.port),
        ): {(socket.inet_pton(family, backend.address), _PORT.pack(backend.port)) for backend in backends}
        for frontend, backends in allowed.items()
    }
    protocols = {key[0] for key in living}
    source, target = (_SOURCE6, _TARGET6) if family == socket.AF_INET6 else (_SOURCE, _TARGET)

    def is_stale(flow: Flow) -> bool:
        protocol = attributes(attributes(flow[_ORIGINAL])[2])[1][0]
        if protocol not in protocols:
            return False
        address, port = _end(flow, _ORIGINAL, target, _TARGET_PORT)
        backends = living.get((protocol, address, port), living.get((protocol, b"", port)))
        return backends is not None and _end(flow, _REPLY, source) not in backends

    return is_stale


def _end(flow: Flow, way: int, address: int, port: int = _SOURCE_PORT) -> tuple[bytes, bytes]:
    """Return an address and port of one direction."""
    ends = attributes(flow.get(way, b""))
    return attributes(ends.get(1, b"")).get(address, b""), attributes(ends.get(2, b"")).get(port, b"")
