"""Deletes stale conntrack entries through ctnetlink.

A conntrack entry keeps directing a flow to a Service backend even after that backend is removed. A TCP client
detects the failure and reconnects. A UDP client keeps using its socket, and the kernel keeps the entry until
the flow has been idle for two minutes.
"""

import errno
import socket
import struct
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from ipaddress import ip_address, ip_network
from pathlib import Path

from edgekube.host.network.base import Backend, ConntrackUsage, Frontend, NetworkError
from edgekube.host.network.netlink.messages import (
    NetfilterSocket,
    attribute,
    attributes,
    ignoring,
    nest,
)
from edgekube.lib.net.hosts import socket_family

SYSCTLS = Path("/proc/sys/net/netfilter")
CLOSE_WAIT_SECONDS = 3600
"""The conntrack timeout for TCP's CLOSE_WAIT state, which is the value that kube-proxy sets.

With the kernel's default of 60 seconds, a client that has half-closed its connection would not receive a late
response through NAT.
"""


def keep_half_closed_flows(settings: Path = SYSCTLS) -> None:
    """Raise the conntrack timeout for TCP's CLOSE_WAIT state in this network namespace.

    Errors are ignored. The setting may be read-only, and it exists only after the NAT module is loaded.
    """
    file = settings / "nf_conntrack_tcp_timeout_close_wait"
    with suppress(OSError, ValueError):
        if int(file.read_text()) < CLOSE_WAIT_SECONDS:
            file.write_text(str(CLOSE_WAIT_SECONDS))


def conntrack_usage(settings: Path = SYSCTLS) -> ConntrackUsage:
    """Return the number of conntrack entries in this network namespace, and their limit.

    See nf_conntrack-sysctl in the kernel documentation.

    Raises:
        NetworkError: The conntrack sysctls cannot be read.
    """
    try:
        entries, limit = (
            int((settings / name).read_text()) for name in ("nf_conntrack_count", "nf_conntrack_max")
        )
    except (OSError, ValueError) as error:
        raise NetworkError(f"cannot read the size of the conntrack table: {error}") from error
    return ConntrackUsage(entries, limit)


def delete_stale_flows(allowed: Mapping[Frontend, Collection[Backend]]) -> None:
    """Delete the conntrack flows that lead to backends that a Service no longer has.

    `allowed` maps each Service address that must be checked to its current backends.

    If it has only a few IPv4 addresses, the kernel filters the flows of each address. Otherwise, all flows
    are listed once. IPv6 flows are always listed in full, because the kernel's filter compares IPv6 addresses
    incorrectly (even in Linux 6.18). Flows are compared as raw bytes, because pyroute2 takes 0.2 ms to decode
    one.
    """
    by_family: dict[int, dict[Frontend, Collection[Backend]]] = {}
    for frontend, backends in allowed.items():
        by_family.setdefault(socket_family(frontend.address), {})[frontend] = backends
    for family, frontends in by_family.items():
        is_filtered = family == socket.AF_INET and len(frontends) <= _MAX_FILTERED_FRONTENDS
        is_stale = _stale_predicate(family, frontends)
        for dump_filter in map(_destination_filter, frontends) if is_filtered else (b"",):
            _delete_in_bulk(family, is_stale, dump_filter=dump_filter)


_MAX_FILTERED_FRONTENDS = 4


def _destination_filter(frontend: Frontend) -> bytes:
    """Return a dump filter for the IPv4 flows to a Service address. Kernels before 5.8 ignore it."""
    protocol = attribute(1, bytes([frontend.transport.value]))
    ends = nest(2, protocol, attribute(_TARGET_PORT, _PORT.pack(frontend.port)))
    flags = _BY_PROTOCOL | _BY_TARGET_PORT
    if not frontend.is_node_port:
        ends += nest(1, attribute(_TARGET, socket.inet_aton(frontend.address)))
        flags |= _BY_TARGET
    return nest(_ORIGINAL, ends) + nest(_FILTER, attribute(_ORIGINAL, struct.pack("=I", flags)))


def delete_pod_flows(address: str) -> int:
    """Delete all flows of a removed pod's IP address, and return their number.

    Otherwise, the next pod with that address would inherit the flows, and their reply packets would bypass
    NetworkPolicies.
    """
    # The pod is the original source when it is the client, and the reply source when it is the server (after
    # NAT).
    if ":" in address:
        packed = socket.inet_pton(socket.AF_INET6, address)
        return _delete_in_bulk(
            socket.AF_INET6,
            lambda flow: (
                packed in (_endpoint(flow, direction, _SOURCE6)[0] for direction in (_ORIGINAL, _REPLY))
            ),
        )
    return sum(_delete_from(socket.inet_aton(address), direction) for direction in (_ORIGINAL, _REPLY))


def _delete_from(source: bytes, direction: int) -> int:
    """Delete the IPv4 conntrack flows whose source address is `source`.

    `direction` selects whether the original or the reply direction is compared. The flows are compared as raw
    bytes for speed, because a busy pod leaves thousands of them.
    """
    ends = nest(direction, nest(1, attribute(_SOURCE, source)))
    dump_filter = ends + nest(_FILTER, attribute(direction, _BY_SOURCE))
    # Kernels before 5.8 ignore the filter.
    return _delete_in_bulk(
        socket.AF_INET, lambda flow: _endpoint(flow, direction, _SOURCE)[0] == source, dump_filter=dump_filter
    )


def delete_unanswered_flows(cidrs: Collection[str]) -> int:
    """Delete the conntrack flows to these CIDRs that have never received a reply.

    Return the number of deleted flows.
    """
    networks = [ip_network(cidr) for cidr in cidrs]

    def is_stale(flow: Flow) -> bool:
        if int.from_bytes(flow[_STATUS]) & _SEEN_REPLY:
            return False
        backend = ip_address(_endpoint(flow, _REPLY, _SOURCE)[0] or _endpoint(flow, _REPLY, _SOURCE6)[0])
        return any(backend in network for network in networks)

    return sum(_delete_in_bulk(family, is_stale) for family in set(map(socket_family, cidrs)))


_LIST = 1 << 8 | 1
_DELETE = 1 << 8 | 2
_ORIGINAL = 1
_REPLY = 2
_STATUS = 3
_ID = 12
_SEEN_REPLY = 2
_FILTER = 25
_BY_SOURCE = struct.pack("=I", 1)
"""The flag CTA_FILTER_F_CTA_IP_SRC of CTA_FILTER, which filters flows by source address."""
_BY_TARGET = 1 << 1
_BY_PROTOCOL = 1 << 3
_BY_TARGET_PORT = 1 << 5
_SOURCE = 1
_TARGET = 2
_SOURCE6 = 3
_TARGET6 = 4
_SOURCE_PORT = 2
_TARGET_PORT = 3
_HEADER = struct.Struct("=BBH")
_PORT = struct.Struct(">H")

Flow = Mapping[int, bytes]
"""The raw attributes of a flow, by attribute type (ctattr_type)."""


def _delete_in_bulk(family: int, is_stale: Callable[[Flow], bool], *, dump_filter: bytes = b"") -> int:
    header = _HEADER.pack(family, 0, 0)
    with NetfilterSocket(buffer=8 << 20) as netlink:
        found = (
            attributes(body, _HEADER.size) for body in netlink.dump("flows", _LIST, header + dump_filter)
        )
        stale = [flow for flow in found if is_stale(flow)]
        for flow in stale:
            flow_key = nest(_ORIGINAL, flow[_ORIGINAL]) + attribute(_ID, flow[_ID])
            with ignoring(errno.ENOENT):
                netlink.request("delete flow", _DELETE, 0, header + flow_key)
    return len(stale)


def _stale_predicate(family: int, allowed: Mapping[Frontend, Collection[Backend]]) -> Callable[[Flow], bool]:
    """Return a predicate that matches stale conntrack flows.

    A flow is stale if it leads from a Service address in `allowed` to a backend that is not listed for that
    address.
    """
    current = {
        (
            frontend.transport.value,
            b"" if frontend.is_node_port else socket.inet_pton(family, frontend.address),
            _PORT.pack(frontend.port),
        ): {(socket.inet_pton(family, backend.address), _PORT.pack(backend.port)) for backend in backends}
        for frontend, backends in allowed.items()
    }
    protocols = {key[0] for key in current}
    source, target = (_SOURCE6, _TARGET6) if family == socket.AF_INET6 else (_SOURCE, _TARGET)

    def is_stale(flow: Flow) -> bool:
        protocol = attributes(attributes(flow[_ORIGINAL])[2])[1][0]
        if protocol not in protocols:
            return False
        address, port = _endpoint(flow, _ORIGINAL, target, _TARGET_PORT)
        backends = current.get((protocol, address, port), current.get((protocol, b"", port)))
        return backends is not None and _endpoint(flow, _REPLY, source) not in backends

    return is_stale


def _endpoint(flow: Flow, direction: int, address: int, port: int = _SOURCE_PORT) -> tuple[bytes, bytes]:
    """Return the packed source or destination address and port of a conntrack flow.

    `direction` selects the original or the reply direction.
    """
    ends = attributes(flow.get(direction, b""))
    return attributes(ends.get(1, b"")).get(address, b""), attributes(ends.get(2, b"")).get(port, b"")
