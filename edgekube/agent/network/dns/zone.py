"""Build the DNS records of the cluster domain from Services and EndpointSlices, and those of Nodes.

The records follow Kubernetes DNS-Based Service Discovery 1.1.0. The index is updated incrementally, and
records are built on demand.
"""

import socket
import struct
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import AddressValueError, IPv4Address, IPv6Address
from itertools import islice

from edgekube.agent.network.dns.message import Answer, Name, Record, ResponseCode, Type, pack_name
from edgekube.agent.network.services.endpoints import is_ready
from edgekube.api.helpers.endpoint_slices import service_key
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, discovery_v1
from edgekube.lib.net.hosts import canonical_ip, is_loopback

MAX_SRV = 1500
"""The maximum number of SRV records for one name.

More do not fit into a message, and the number of ports times endpoints can reach millions.
"""
TTL = 5
"""The TTL of all records in seconds. CoreDNS uses the same value for cluster names."""


@dataclass(frozen=True, slots=True)
class Alias:
    """The CNAME record of an ExternalName Service, whose target may need an upstream query."""

    record: Record
    target: Name


Records = list[Record]


class Zone:
    """The DNS zone for the cluster domain and for reverse lookups of Services and endpoints."""

    def __init__(self, domain: str, addresses: Sequence[str]) -> None:
        self.domain: Name = tuple(domain.lower().strip(".").split("."))
        self._addresses = addresses
        self._services: dict[Key, core_v1.Service] = {}
        self._namespaces: dict[str, int] = {}
        self._slices: dict[Key, dict[Key, discovery_v1.EndpointSlice]] = {}
        self._nodes: dict[Name, list[str]] = {}
        self._reverse: dict[str, list[Name]] | None = None
        self.changes = 0
        """The number of changes, which serves as the serial number of the zone's SOA record."""

    def service_changed(self, old: core_v1.Service | None, new: core_v1.Service | None) -> None:
        """Update the DNS zone's index of Services after a Service was added, changed or deleted."""
        if old is not None and self._services.pop(key_of(old), None) is not None:
            remaining = self._namespaces[old.metadata.namespace] - 1
            self._namespaces[old.metadata.namespace] = remaining
            if not remaining:
                del self._namespaces[old.metadata.namespace]
        if new is not None:
            self._services[key_of(new)] = new
            self._namespaces[new.metadata.namespace] = self._namespaces.get(new.metadata.namespace, 0) + 1
        self._changed()

    def slice_changed(
        self, old: discovery_v1.EndpointSlice | None, new: discovery_v1.EndpointSlice | None
    ) -> None:
        """Update the DNS zone's index after an EndpointSlice was added, changed or deleted."""
        if old is not None and (service := service_key(old)) is not None:
            slices = self._slices.get(service, {})
            slices.pop(key_of(old), None)
            if not slices:
                self._slices.pop(service, None)
        if new is not None and (service := service_key(new)) is not None:
            self._slices.setdefault(service, {})[key_of(new)] = new
        self._changed()

    def node_changed(self, old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        """Update the addresses of a node's name after the Node was added, changed or deleted."""
        node = new or old
        assert node is not None
        name = tuple(node.metadata.name.split("."))
        listed = new.status.addresses if new is not None and name[-1] != "localhost" else ()
        addresses = [item.address for item in listed if item.type == "InternalIP"]
        addresses = [address for address in addresses if not is_loopback(address)]
        if addresses != self._nodes.pop(name, []):
            self._changed()
        if addresses:
            self._nodes[name] = addresses

    def node_answer(self, name: Name, kind: int) -> Answer | None:
        """Resolve the name of a node, as k3s does. Return None if no node has this name."""
        if name not in self._nodes:
            return None
        return Answer(answers=_addresses(name, self._nodes[name], kind=kind))

    def _changed(self) -> None:
        self.changes += 1
        self._reverse = None

    def owns(self, name: Name) -> bool:
        """Return whether the DNS name is in the cluster domain."""
        return name[-len(self.domain) :] == self.domain

    def service_of(self, name: Name) -> Key | None:
        """Return the key of the Service that a name refers to, or None if it is not a Service name.

        For an ExternalName Service, return the Service that its target refers to.
        """
        key = self._named_service(name)
        service = self._services.get(key) if key else None
        alias = _alias(service, name) if service and service.spec.type == "ExternalName" else None
        return self._named_service(alias.target) if alias else key

    def _named_service(self, name: Name) -> Key | None:
        labels = name[: -len(self.domain)]
        return (
            Key(labels[-2], labels[-3])
            if len(labels) > 2 and labels[-1] == "svc" and self.owns(name)
            else None
        )

    def answer(self, name: Name, kind: int) -> Answer | Alias | None:
        """Resolve a DNS name and record type. Return None if the query must be forwarded upstream."""
        if not self.owns(name):
            # A node's name with a dot is forwarded first, so that a node cannot take over a public name.
            return self.node_answer(name, kind) if len(name) == 1 else self._reverse_answer(name, kind)
        found = self._find(name[: -len(self.domain)], name, kind=kind)
        if isinstance(found, Alias):
            return found if kind != Type.CNAME else Answer(answers=(found.record,))
        if found is None:
            return Answer(ResponseCode.NXDOMAIN, authority=(self._soa(),))
        matching = [record for record in found if kind in {record.type, Type.ANY}]
        if not matching:
            return Answer(authority=(self._soa(),))
        return Answer(answers=matching, additional=list(self._glue(name, matching)))

    def _find(self, labels: Name, name: Name, *, kind: int) -> Records | Alias | None:
        """Return the DNS records of a name. Those whose type is not `kind` may be omitted.

        Return [] if the name exists but has no such records, and None if the name does not exist.
        """
        if not labels:
            return [self._soa(), Record(name, Type.NS, TTL, pack_name(self._server()))]
        subzone = labels[-1]
        rest = labels[:-1]
        if subzone == "svc":
            return self._find_service(rest, name, kind=kind)
        if subzone == "pod":
            return _find_pod(rest, name)
        if labels == ("dns-version",):
            return [Record(name, Type.TXT, TTL, b"\x051.1.0")]
        if subzone == "dns":
            return _addresses(name, self._addresses) if rest == ("ns",) else None if rest else []
        return None

    def _find_service(self, rest: Name, name: Name, *, kind: int) -> Records | Alias | None:
        if len(rest) < 2:
            return [] if not rest or rest[0] in self._namespaces else None
        key = Key(rest[-1], rest[-2])
        labels = rest[:-2]
        service = self._services.get(key)
        if service is None or len(labels) > 2:
            return None
        if service.spec.type == "ExternalName":
            return None if labels else _alias(service, name)
        if not labels:
            return self._service_records(key, service, name=name, kind=kind)
        if len(labels) == 1:
            return self._subdomain_records(key, service, labels[0], name)
        return self._srv(key, service, name, labels) or None

    def _service_records(
        self, key: Key, service: core_v1.Service, *, name: Name, kind: int
    ) -> Records | None:
        """Build only the requested type of records, because a headless Service can have thousands."""
        addresses = _cluster_ips(service)
        if not addresses:
            if service.spec.cluster_ip != "None":
                # The Service does not have its cluster IP yet.
                return []
            addresses = [address for _host, address in self._endpoints(key)]
        if not any(map(_packed, addresses)):
            return None
        records = _addresses(name, dict.fromkeys(addresses), kind=kind)
        return records + self._srv(key, service, name, None) if kind in {Type.SRV, Type.ANY} else records

    def _subdomain_records(
        self, key: Key, service: core_v1.Service, label: str, name: Name
    ) -> Records | None:
        """Return the DNS records of a name that is one label below a Service's name.

        The label is a protocol such as `_tcp`, or the host name of a headless Service's endpoint. Return None
        if the name does not exist.
        """
        if label.startswith("_"):
            return [] if any(_protocol(port) == label for port in service.spec.ports) else None
        if _cluster_ips(service):
            return None
        return (
            _addresses(name, dict.fromkeys(ip for host, ip in self._endpoints(key) if host == label)) or None
        )

    def _srv(self, key: Key, service: core_v1.Service, name: Name, port_labels: Name | None) -> Records:
        """Return the SRV records for `port_labels`, such as `("_http", "_tcp")`.

        If `port_labels` is None, return the records of all named ports.
        """
        base = self._service_name(key)
        targets: dict[tuple[int, Name], None] = {}
        for port in service.spec.ports:
            label = (f"_{port.name}".lower(), _protocol(port))
            if not port.name or (port_labels is not None and label != port_labels):
                continue
            if len(targets) >= MAX_SRV:
                break
            if _cluster_ips(service):
                targets[port.port, base] = None
            else:
                for host, _address, number in self._endpoint_ports(key, port):
                    targets[number, (host, *base)] = None
        weight = max(1, 100 // len(targets)) if targets else 0
        return [
            Record(name, Type.SRV, TTL, struct.pack(">HHH", 0, weight, number) + pack_name(target))
            for number, target in islice(targets, MAX_SRV)
        ]

    def _glue(self, name: Name, records: Iterable[Record]) -> Iterator[Record]:
        """Yield the A and AAAA records for the target names of the SRV records in `records`.

        The Service's endpoints are read only once.
        """
        targets = dict.fromkeys(_unpack(record.data[6:]) for record in records if record.type == Type.SRV)
        if not targets or (key := self._named_service(name)) is None:
            return
        base = self._service_name(key)
        addresses = {base: _cluster_ips(self._services[key])}
        for host, address in () if addresses[base] else self._endpoints(key):
            addresses.setdefault((host, *base), []).append(address)
        for target in targets:
            yield from _addresses(target, dict.fromkeys(addresses.get(target, ())))

    def _endpoints(self, key: Key) -> Iterator[tuple[str, str]]:
        """Yield the DNS host label and the address of each ready endpoint of a Service."""
        for item in self._slices.get(key, {}).values():
            for endpoint in item.endpoints:
                if is_ready(endpoint):
                    for address in endpoint.addresses:
                        yield endpoint.hostname.lower() or _dashed(address), address

    def _endpoint_ports(self, key: Key, port: core_v1.ServicePort) -> Iterator[tuple[str, str, int]]:
        for item in self._slices.get(key, {}).values():
            numbers = [found.port for found in item.ports if found.name == port.name and found.port]
            for endpoint in item.endpoints if numbers else ():
                if is_ready(endpoint):
                    for address in endpoint.addresses:
                        yield endpoint.hostname.lower() or _dashed(address), address, numbers[0] or 0

    def _reverse_answer(self, name: Name, kind: int) -> Answer | None:
        address = _reversed_address(name)
        if not address:
            return None
        if self._reverse is None:
            self._reverse = self._build_reverse_index()
        names = self._reverse.get(address)
        if not names:
            return None
        if kind not in {Type.PTR, Type.ANY}:
            return Answer(authority=(self._soa(),))
        return Answer(answers=[Record(name, Type.PTR, TTL, pack_name(target)) for target in names])

    def _build_reverse_index(self) -> dict[str, list[Name]]:
        names: dict[str, list[Name]] = {}
        for name, addresses in self._nodes.items():
            for address in addresses:
                names.setdefault(canonical_ip(address), []).append(name)
        for key, service in self._services.items():
            base = self._service_name(key)
            for address in _cluster_ips(service):
                names.setdefault(canonical_ip(address), []).append(base)
            if service.spec.cluster_ip == "None":
                for host, address in self._endpoints(key):
                    names.setdefault(canonical_ip(address), []).append((host, *base))
        return names

    def _service_name(self, key: Key) -> Name:
        return (key.name, key.namespace, "svc", *self.domain)

    def _server(self) -> Name:
        return ("ns", "dns", *self.domain)

    def _soa(self) -> Record:
        names = pack_name(self._server()) + pack_name(("hostmaster", *self.domain))
        # The last number is how long resolvers cache a negative response (RFC 2308).
        numbers = struct.pack(">IIIII", self.changes & 0xFFFFFFFF, 7200, 1800, 86400, TTL)
        return Record(self.domain, Type.SOA, TTL, names + numbers)


def _find_pod(rest: Name, name: Name) -> Records | None:
    """Resolve a name such as `10-244-1-5.default.pod` to the address that it contains.

    The result does not depend on whether a pod has that address.
    """
    if len(rest) < 2:
        return []
    if len(rest) > 2:
        return None
    for address_type, separator in ((IPv4Address, "."), (IPv6Address, ":")):
        try:
            return _addresses(name, [str(address_type(rest[0].replace("-", separator)))])
        except AddressValueError:
            continue
    return None


def _reversed_address(name: Name) -> str:
    """Return the address that a reverse lookup name encodes, or "" for any other name.

    See RFC 1035 section 3.5 for `in-addr.arpa` and RFC 3596 section 2.5 for `ip6.arpa`.
    """
    zone = name[-2:]
    digits = name[-3::-1]
    if zone == ("in-addr", "arpa") and len(digits) == 4:
        return ".".join(digits)
    if zone == ("ip6", "arpa") and len(digits) == 32 and all(len(digit) == 1 for digit in digits):
        with suppress(AddressValueError):
            return str(IPv6Address(":".join("".join(digits[at : at + 4]) for at in range(0, 32, 4))))
    return ""


def _alias(service: core_v1.Service, name: Name) -> Alias | None:
    target = tuple(service.spec.external_name.lower().rstrip(".").split("."))
    if not all(0 < len(label) < 64 and label.isascii() for label in target) or sum(map(len, target)) > 200:
        return None
    return Alias(Record(name, Type.CNAME, TTL, pack_name(target)), target)


def _addresses(name: Name, addresses: Iterable[str], *, kind: int = Type.ANY) -> Records:
    """Return the A and AAAA records that match the query type `kind`. Invalid addresses are skipped."""
    wanted = {Type.A, Type.AAAA} if kind == Type.ANY else {kind}
    records = []
    for text in addresses:
        record_type = Type.AAAA if ":" in text else Type.A
        if record_type in wanted and (data := _packed(text)):
            records.append(Record(name, record_type, TTL, data))
    return records


def _packed(address: str) -> bytes:
    """Return an IP address in network byte order, or b"" if it is invalid."""
    try:
        return socket.inet_pton(socket.AF_INET6 if ":" in address else socket.AF_INET, address)
    except (OSError, ValueError):
        return b""


def _cluster_ips(service: core_v1.Service) -> list[str]:
    spec = service.spec
    return [address for address in spec.cluster_ips or (spec.cluster_ip,) if address and address != "None"]


def _protocol(port: core_v1.ServicePort) -> str:
    return f"_{(port.protocol or 'TCP').lower()}"


def _dashed(address: str) -> str:
    label = address.replace(".", "-").replace(":", "-")
    # A label must not end in a dash (RFC 1123), so "fd00::" becomes "fd00--0".
    return f"{label}0" if label.endswith("-") else label


def _unpack(data: bytes) -> Name:
    labels = []
    offset = 0
    while data[offset]:
        labels.append(data[offset + 1 : offset + 1 + data[offset]].decode("latin-1"))
        offset += data[offset] + 1
    return tuple(labels)
