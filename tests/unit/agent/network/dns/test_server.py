"""Tests for the DNS server over real loopback sockets, with dnslib as the client."""

import asyncio
import json
import socket
import struct
from contextlib import asynccontextmanager
from pathlib import Path

import dnslib
import pytest

from edgekube.agent.network.dns.server import DnsError, DnsServer
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.lib.aio import cancel_and_wait
from tests.support.network.dns_server import PORT, loopback


def service(name, *, namespace="a", ports=(("http", 80, "TCP"),), **spec):
    service_ports = tuple(
        core_v1.ServicePort(name=port, port=number, protocol=protocol) for port, number, protocol in ports
    )
    return core_v1.Service(
        metadata=meta_v1.ObjectMeta(namespace=namespace, name=name),
        spec=core_v1.ServiceSpec(ports=service_ports, **spec),
    )


def endpoints(service_name, *entries, name="", port=8080):
    slice_endpoints = tuple(
        discovery_v1.Endpoint(
            addresses=(address,), hostname=hostname, conditions=discovery_v1.EndpointConditions(ready=ready)
        )
        for address, hostname, ready in entries
    )
    return discovery_v1.EndpointSlice(
        metadata=meta_v1.ObjectMeta(
            namespace="a",
            name=name or f"{service_name}-1",
            labels={"kubernetes.io/service-name": service_name},
        ),
        address_type="IPv4",
        endpoints=slice_endpoints,
        ports=(discovery_v1.EndpointPort(name="http", port=port, protocol="TCP"),),
    )


def populated_cache() -> ClusterCache:
    cache = ClusterCache()
    cache.services.replace(
        [
            service("web", cluster_ip="10.96.7.1", ports=(("http", 80, "TCP"), ("dns", 53, "UDP"))),
            service("db", cluster_ip="None"),
            service("empty", cluster_ip="None"),
            service("pending"),
            service("out", type="ExternalName", external_name="www.example.org"),
            service("in", type="ExternalName", external_name="web.a.svc.cluster.local."),
            service("loop", type="ExternalName", external_name="loop.a.svc.cluster.local"),
        ]
    )
    cache.endpoint_slices.replace(
        [
            endpoints(
                "db", ("10.244.1.5", "db-0", True), ("10.244.1.6", "", True), ("10.244.1.7", "db-2", False)
            ),
            endpoints("web", ("10.244.1.9", "", True)),
        ]
    )
    return cache


def dns_config(**data) -> core_v1.ConfigMap:
    return core_v1.ConfigMap(
        metadata=meta_v1.ObjectMeta(namespace="kube-system", name="edgekube-dns"),
        data={name: json.dumps(value) for name, value in data.items()},
    )


class Upstream:
    """A fake upstream DNS server that records the queries it receives."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.queried_names: list[str] = []
        self.queried_names_with_case: list[str] = []
        """The queried names with their original letter case."""
        self.lowercases_names = False
        self.tcp = 0
        self.code = 0

    def reply(self, data: bytes, *, tcp: bool) -> bytes:
        query = dnslib.DNSRecord.parse(data)
        self.queried_names_with_case.append(str(query.q.qname))
        name = str(query.q.qname).lower()
        self.queried_names.append(name)
        if self.lowercases_names and not tcp:
            query.q.qname = name
        answer = query.reply(ra=1, aa=0)
        if self.code:
            answer.header.rcode = self.code
        elif name.lower() == "www.example.org." and query.q.qtype == dnslib.QTYPE.A:
            answer.add_answer(*dnslib.RR.fromZone("www.example.org. 60 IN A 192.0.2.7"))
        elif name == "big.example.org.":
            self.tcp += tcp
            for number in range(100) if tcp else ():
                answer.add_answer(*dnslib.RR.fromZone(f"big.example.org. 60 IN A 192.0.2.{number}"))
            answer.header.tc = 0 if tcp else 1
        else:
            answer.header.rcode = 3
            soa = "example.org. 900 IN SOA ns.example.org. root.example.org. 1 7200 1800 86400 900"
            answer.add_auth(*dnslib.RR.fromZone(soa))
        return answer.pack()

    def connection_made(self, transport):
        self.transport = transport

    def connection_lost(self, error):
        pass

    def datagram_received(self, data, client):
        answer = self.reply(data, tcp=False)
        # Send two spoofed responses first, one with the wrong ID and one with the wrong question.
        self.transport.sendto(bytes([answer[0] ^ 1]) + answer[1:], client)
        self.transport.sendto(answer[:13] + b"x" + answer[14:], client)
        self.transport.sendto(answer, client)

    async def stream(self, reader, writer):
        (size,) = struct.unpack(">H", await reader.readexactly(2))
        answer = self.reply(await reader.readexactly(size), tcp=True)
        writer.write(struct.pack(">H", len(answer)) + answer)
        await writer.drain()
        writer.close()


@asynccontextmanager
async def upstream():
    loop = asyncio.get_running_loop()
    fake = Upstream(loopback())
    transport, _protocol = await loop.create_datagram_endpoint(lambda: fake, local_addr=(fake.address, PORT))
    server = await asyncio.start_server(fake.stream, fake.address, PORT)
    try:
        yield fake
    finally:
        transport.close()
        server.close()


async def listening(task, address):
    """Wait until the server accepts connections, or raise the error that ended its task."""
    async with asyncio.timeout(10):
        while not task.done():
            try:
                _reader, writer = await asyncio.open_connection(address, PORT)
            except ConnectionRefusedError:
                await asyncio.sleep(0.001)
                continue
            writer.close()
            await writer.wait_closed()
            return
    await task


@asynccontextmanager
async def serving(cache, *upstreams):
    address = loopback()
    task = asyncio.create_task(DnsServer(cache, addresses=[address], upstreams=upstreams, port=PORT).run())
    await listening(task, address)
    try:
        yield address
    finally:
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


async def send(address: str, data: bytes) -> bytes:
    loop = asyncio.get_running_loop()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as client:
        client.connect((address, PORT))
        client.send(data)
        async with asyncio.timeout(10):
            return await loop.sock_recv(client, 65535)


async def send_stream(address: str, *queries: bytes) -> list[bytes]:
    reader, writer = await asyncio.open_connection(address, PORT)
    answers = []
    for data in queries:
        writer.write(struct.pack(">H", len(data)) + data)
        (size,) = struct.unpack(">H", await reader.readexactly(2))
        answers.append(await reader.readexactly(size))
    writer.close()
    await writer.wait_closed()
    return answers


async def resolve(address: str, name: str, kind: str = "A", *, edns: int = 0) -> dnslib.DNSRecord:
    query = dnslib.DNSRecord.question(name, kind)
    if edns:
        query.add_ar(dnslib.EDNS0(udp_len=edns))
    answer = dnslib.DNSRecord.parse(await send(address, query.pack()))
    assert answer.header.id == query.header.id
    assert answer.q == query.q
    return answer


def data(answer: dnslib.DNSRecord) -> list[str]:
    return sorted(str(record.rdata) for record in answer.rr)


def code(answer: dnslib.DNSRecord) -> str:
    return dnslib.RCODE[answer.header.rcode]


class TestClusterNames:
    @pytest.mark.parametrize(
        ("name", "kind", "expected"),
        [
            ("web.a.svc.cluster.local", "A", ["10.96.7.1"]),
            ("WEB.a.svc.Cluster.LOCAL", "A", ["10.96.7.1"]),
            ("db.a.svc.cluster.local", "A", ["10.244.1.5", "10.244.1.6"]),
            ("db-0.db.a.svc.cluster.local", "A", ["10.244.1.5"]),
            ("10-244-1-6.db.a.svc.cluster.local", "A", ["10.244.1.6"]),
            ("10-244-1-9.a.pod.cluster.local", "A", ["10.244.1.9"]),
            ("_http._tcp.web.a.svc.cluster.local", "SRV", ["0 100 80 web.a.svc.cluster.local."]),
            ("_dns._udp.web.a.svc.cluster.local", "SRV", ["0 100 53 web.a.svc.cluster.local."]),
            (
                "_http._tcp.db.a.svc.cluster.local",
                "SRV",
                ["0 50 8080 10-244-1-6.db.a.svc.cluster.local.", "0 50 8080 db-0.db.a.svc.cluster.local."],
            ),
            ("1.7.96.10.in-addr.arpa", "PTR", ["web.a.svc.cluster.local."]),
            ("5.1.244.10.in-addr.arpa", "PTR", ["db-0.db.a.svc.cluster.local."]),
            ("in.a.svc.cluster.local", "A", ["10.96.7.1", "web.a.svc.cluster.local."]),
            ("out.a.svc.cluster.local", "CNAME", ["www.example.org."]),
            ("loop.a.svc.cluster.local", "A", ["loop.a.svc.cluster.local."]),
            ("dns-version.cluster.local", "TXT", ['"1.1.0"']),
            ("cluster.local", "NS", ["ns.dns.cluster.local."]),
        ],
    )
    async def test_dns_server_answers_cluster_names_authoritatively(self, name, kind, expected):
        async with serving(populated_cache()) as address:
            for _again in range(2):
                answer = await resolve(address, name, kind)
                assert (code(answer), data(answer)) == ("NOERROR", expected)
                assert answer.header.aa == 1

    @pytest.mark.parametrize(
        ("name", "kind", "expected"),
        [
            ("web.a.svc.cluster.local", "AAAA", "NOERROR"),
            ("a.svc.cluster.local", "A", "NOERROR"),
            ("svc.cluster.local", "A", "NOERROR"),
            ("_tcp.web.a.svc.cluster.local", "A", "NOERROR"),
            ("pending.a.svc.cluster.local", "A", "NOERROR"),
            ("missing.a.svc.cluster.local", "A", "NXDOMAIN"),
            ("web.b.svc.cluster.local", "A", "NXDOMAIN"),
            ("b.svc.cluster.local", "A", "NXDOMAIN"),
            ("empty.a.svc.cluster.local", "A", "NXDOMAIN"),
            ("db-2.db.a.svc.cluster.local", "A", "NXDOMAIN"),
            ("x.web.a.svc.cluster.local", "A", "NXDOMAIN"),
            ("_http._udp.web.a.svc.cluster.local", "SRV", "NXDOMAIN"),
            ("a.b.c.web.a.svc.cluster.local", "A", "NXDOMAIN"),
            ("10-244-1.a.pod.cluster.local", "A", "NXDOMAIN"),
            ("example.org.cluster.local", "A", "NXDOMAIN"),
        ],
    )
    async def test_missing_cluster_dns_record_gets_negative_answer_with_soa(self, name, kind, expected):
        async with serving(populated_cache()) as address:
            answer = await resolve(address, name, kind)
            assert (code(answer), data(answer)) == (expected, [])
            assert [dnslib.QTYPE[record.rtype] for record in answer.auth] == ["SOA"]
            assert str(answer.auth[0].rname) == "cluster.local."

    async def test_srv_response_includes_addresses_in_additional_section(self):
        async with serving(populated_cache()) as address:
            answer = await resolve(address, "_http._tcp.db.a.svc.cluster.local", "SRV")
            assert {(str(record.rname), str(record.rdata)) for record in answer.ar} == {
                ("db-0.db.a.svc.cluster.local.", "10.244.1.5"),
                ("10-244-1-6.db.a.svc.cluster.local.", "10.244.1.6"),
            }

    async def test_dns_server_rotates_order_of_addresses(self):
        async with serving(populated_cache()) as address:
            first = {
                str((await resolve(address, "db.a.svc.cluster.local")).rr[0].rdata) for _number in range(4)
            }
            assert first == {"10.244.1.5", "10.244.1.6"}

    async def test_dns_answers_reflect_service_and_endpoint_changes_immediately(self):
        cache = populated_cache()
        async with serving(cache) as address:
            name = "db.a.svc.cluster.local"
            assert len((await resolve(address, name)).rr) == 2
            cache.endpoint_slices.set(endpoints("db", ("10.244.9.9", "", True)))
            assert data(await resolve(address, name)) == ["10.244.9.9"]
            assert data(await resolve(address, name)) == ["10.244.9.9"]
            cache.services.delete(Key("a", "db"))
            assert code(await resolve(address, name)) == "NXDOMAIN"

    async def test_dns_server_returns_servfail_until_cache_is_synced(self):
        cache = ClusterCache()
        async with serving(cache) as address:
            assert code(await resolve(address, "web.a.svc.cluster.local")) == "SERVFAIL"
            full = populated_cache()
            cache.services.replace(full.services)
            cache.endpoint_slices.replace(full.endpoint_slices)
            assert data(await resolve(address, "web.a.svc.cluster.local")) == ["10.96.7.1"]

    async def test_large_dns_response_is_truncated_over_udp_and_complete_over_tcp(self):
        cache = populated_cache()
        many = [(f"10.244.2.{number}", "", True) for number in range(1, 201)]
        cache.endpoint_slices.set(endpoints("db", *many))
        async with serving(cache) as address:
            short = await resolve(address, "db.a.svc.cluster.local")
            assert short.header.tc == 1
            assert 10 < len(short.rr) < 32
            longer = await resolve(address, "db.a.svc.cluster.local", edns=4096)
            assert longer.header.tc == 1
            assert 60 < len(longer.rr) < 80
            assert longer.ar[0].rtype == dnslib.QTYPE.OPT
            query = dnslib.DNSRecord.question("db.a.svc.cluster.local").pack()
            other = dnslib.DNSRecord.question("web.a.svc.cluster.local").pack()
            full, web = map(dnslib.DNSRecord.parse, await send_stream(address, query, other))
            assert (full.header.tc, len(full.rr)) == (0, 200)
            assert data(web) == ["10.96.7.1"]


class TestForwarding:
    async def test_external_dns_names_are_forwarded_and_cached(self):
        async with upstream() as other, serving(populated_cache(), f"{other.address}:{PORT}") as address:
            for _again in range(3):
                answer = await resolve(address, "www.example.org")
                assert data(answer) == ["192.0.2.7"]
                assert 0 < answer.rr[0].ttl <= 60
                assert answer.header.ra == 1
            assert other.queried_names == ["www.example.org."]
            for _again in range(2):
                assert code(await resolve(address, "no.example.org")) == "NXDOMAIN"
            assert other.queried_names == ["www.example.org.", "no.example.org."]

    async def test_changing_upstream_dns_servers_sends_queries_to_new_server(self):
        async with upstream() as before, upstream() as after:
            address = loopback()
            server = DnsServer(
                populated_cache(), addresses=[address], upstreams=[f"{before.address}:{PORT}"], port=PORT
            )
            task = asyncio.create_task(server.run())
            await listening(task, address)
            for current in (before, after):
                server.set_upstreams([f"{current.address}:{PORT}"])
                assert data(await resolve(address, "www.example.org")) == ["192.0.2.7"]
                assert current.queried_names == ["www.example.org."]
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def test_cluster_dns_names_are_not_forwarded_upstream(self):
        async with upstream() as other, serving(populated_cache(), f"{other.address}:{PORT}") as address:
            assert code(await resolve(address, "missing.a.svc.cluster.local")) == "NXDOMAIN"
            assert other.queried_names == []

    async def test_external_name_service_is_resolved_through_upstream_dns(self):
        async with upstream() as other, serving(populated_cache(), f"{other.address}:{PORT}") as address:
            answer = await resolve(address, "out.a.svc.cluster.local")
            assert [str(record.rdata) for record in answer.rr] == ["www.example.org.", "192.0.2.7"]
            assert str(answer.rr[1].rname) == "www.example.org."

    async def test_truncated_upstream_dns_response_is_fetched_over_tcp(self):
        async with upstream() as other, serving(populated_cache(), f"{other.address}:{PORT}") as address:
            short = await resolve(address, "big.example.org")
            assert short.header.tc == 1
            (full,) = await send_stream(address, dnslib.DNSRecord.question("big.example.org").pack())
            assert len(dnslib.DNSRecord.parse(full).rr) == 100
            assert other.tcp == 1

    async def test_second_upstream_dns_server_is_used_when_first_is_unreachable(self):
        async with upstream() as other:
            # Nothing listens at the first address.
            servers = (f"{loopback()}:{PORT}", f"{other.address}:{PORT}")
            async with serving(populated_cache(), *servers) as address:
                assert data(await resolve(address, "www.example.org")) == ["192.0.2.7"]

    async def test_upstream_dns_server_that_returns_servfail_is_skipped(self):
        async with upstream() as bad, upstream() as good:
            bad.code = 2
            async with serving(
                populated_cache(), f"{bad.address}:{PORT}", f"{good.address}:{PORT}"
            ) as address:
                assert data(await resolve(address, "www.example.org")) == ["192.0.2.7"]
                good.code = 5
                assert code(await resolve(address, "other.example.org")) in {"SERVFAIL", "REFUSED"}

    async def test_dns_forwarder_randomizes_the_letter_case_of_a_query_and_restores_it_in_the_response(self):
        async with upstream() as other, serving(populated_cache(), f"{other.address}:{PORT}") as address:
            name = "n" * 40 + ".Example.org"
            assert str((await resolve(address, name)).q.qname) == f"{name}."
            assert other.queried_names_with_case[0] != other.queried_names_with_case[0].lower()
            assert other.queried_names == [f"{name.lower()}."]

    async def test_upstream_dns_query_is_retried_over_tcp_when_the_response_changes_the_letter_case(self):
        async with upstream() as other, serving(populated_cache(), f"{other.address}:{PORT}") as address:
            other.lowercases_names = True
            assert data(await resolve(address, "www.example.org")) == ["192.0.2.7"]
            assert other.queried_names == ["www.example.org."] * 2

    async def test_stub_domains_and_upstream_servers_are_read_from_config_map(self):
        cache = populated_cache()
        async with upstream() as stub, upstream() as node_upstream, upstream() as configured_upstream:
            servers = (f"{node_upstream.address}:{PORT}",)
            async with serving(cache, *servers) as address:
                await resolve(address, "a.example.org")
                stubs = {"example.org": [f"{stub.address}:{PORT}"]}
                cache.config_maps.set(
                    dns_config(
                        stubDomains=stubs, upstreamNameservers=[f"{configured_upstream.address}:{PORT}"]
                    )
                )
                for name in ("www.Example.org", "example.org", "example.net", "www.badexample.org"):
                    await resolve(address, name)
                assert "192.0.2.7" in data(await resolve(address, "out.a.svc.cluster.local"))
                assert set(stub.queried_names) == {"www.example.org.", "example.org."}
                assert configured_upstream.queried_names == ["example.net.", "www.badexample.org."]
                # An invalid ConfigMap is ignored. Without a ConfigMap, the node's own servers are used.
                cache.config_maps.set(dns_config(stubDomains=["example.org"]))
                await resolve(address, "example.com")
                assert configured_upstream.queried_names[-1] == "example.com."
                cache.config_maps.replace(())
                await resolve(address, "b.example.org")
                assert node_upstream.queried_names == ["a.example.org.", "b.example.org."]

    async def test_config_map_provides_an_upstream_dns_server_for_a_node_without_nameservers(self):
        cache = populated_cache()
        async with upstream() as configured_upstream, serving(cache) as address:
            assert code(await resolve(address, "www.example.org")) == "REFUSED"
            cache.config_maps.set(dns_config(upstreamNameservers=[f"{configured_upstream.address}:{PORT}"]))
            assert data(await resolve(address, "www.example.org")) == ["192.0.2.7"]

    async def test_external_dns_query_is_refused_without_upstream_servers(self):
        async with serving(populated_cache()) as address:
            assert code(await resolve(address, "www.example.org")) == "REFUSED"
            assert data(await resolve(address, "out.a.svc.cluster.local")) == ["www.example.org."]

    async def test_external_dns_query_gets_servfail_when_upstream_is_unreachable(self):
        async with serving(populated_cache(), f"{loopback()}:{PORT}") as address:
            assert code(await resolve(address, "www.example.org")) == "SERVFAIL"
            assert code(await resolve(address, "other.example.org")) == "SERVFAIL"
            assert data(await resolve(address, "web.a.svc.cluster.local")) == ["10.96.7.1"]


class TestRobustness:
    async def test_dns_server_keeps_running_after_malformed_messages(self):
        good = dnslib.DNSRecord.question("web.a.svc.cluster.local").pack()
        async with serving(populated_cache()) as address:
            answer = dnslib.DNSRecord.parse(await send(address, good[:12] + b"\xc0\x0c\0\1\0\1"))
            assert code(answer) == "FORMERR"
            assert (
                code(dnslib.DNSRecord.parse(await send(address, good[:2] + b"\x28\0" + good[4:]))) == "NOTIMP"
            )
            loop = asyncio.get_running_loop()
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as client:
                client.connect((address, PORT))
                for bad in (b"", b"\0", good[:11], good[:2] + b"\x80" + good[3:]):
                    client.send(bad)
                client.send(good)
                async with asyncio.timeout(10):
                    answer = dnslib.DNSRecord.parse(await loop.sock_recv(client, 65535))
            assert data(answer) == ["10.96.7.1"]
            # Two TCP streams end in the middle of a message, and one carries an invalid message.
            for bad in (b"\0", b"\0\x10abc", b"\0\x03abc"):
                _reader, writer = await asyncio.open_connection(address, PORT)
                writer.write(bad)
                writer.close()
            (full,) = await send_stream(address, good)
            assert data(dnslib.DNSRecord.parse(full)) == ["10.96.7.1"]

    async def test_dns_server_rejects_non_internet_class_and_unknown_edns_version(self):
        async with serving(populated_cache()) as address:
            query = dnslib.DNSRecord(q=dnslib.DNSQuestion("web.a.svc.cluster.local", 1, 3))
            assert code(dnslib.DNSRecord.parse(await send(address, query.pack()))) == "REFUSED"
            query = dnslib.DNSRecord.question("web.a.svc.cluster.local")
            query.add_ar(dnslib.EDNS0(version=1))
            answer = dnslib.DNSRecord.parse(await send(address, query.pack()))
            assert answer.ar[0].edns_rcode << 4 | answer.header.rcode == 16

    async def test_dns_server_binds_address_that_is_not_yet_assigned(self):
        task = asyncio.create_task(DnsServer(populated_cache(), addresses=["192.0.2.53"], port=PORT).run())
        while not task.done() and f"350200C0:{PORT:04X}" not in Path("/proc/thread-self/net/tcp").read_text():
            await asyncio.sleep(0.001)
        assert not task.done()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    async def test_dns_server_reports_address_in_use_and_can_restart_immediately(self):
        cache = populated_cache()
        address = loopback()
        first = asyncio.create_task(DnsServer(cache, addresses=[address], port=PORT).run())
        await listening(first, address)
        with pytest.raises(DnsError, match=f"{address} port {PORT}: Address already in use"):
            await DnsServer(cache, addresses=[address], port=PORT).run()
        await send_stream(address, dnslib.DNSRecord.question("web.a.svc.cluster.local").pack())
        first.cancel()
        with pytest.raises(asyncio.CancelledError):
            await first
        second = asyncio.create_task(DnsServer(cache, addresses=[address], port=PORT).run())
        await listening(second, address)
        assert data(await resolve(address, "web.a.svc.cluster.local")) == ["10.96.7.1"]
        second.cancel()
        with pytest.raises(asyncio.CancelledError):
            await second


@pytest.mark.attack("pod", "exhausts its node's DNS server")
async def test_one_dns_client_cannot_use_all_tcp_connections():
    query = dnslib.DNSRecord.question("web.a.svc.cluster.local").pack()
    async with serving(populated_cache()) as address:
        greedy = (loopback(), 0)
        held = [await asyncio.open_connection(address, PORT, local_addr=greedy) for _ in range(70)]
        assert await held[-1][0].read() == b""
        (answer,) = await send_stream(address, query)
        assert data(dnslib.DNSRecord.parse(answer)) == ["10.96.7.1"]
        for _, writer in held:
            writer.close()


@pytest.mark.attack("pod", "exhausts its node's DNS server")
async def test_one_dns_client_cannot_use_all_upstream_query_slots():
    cache = populated_cache()
    with socket.socket(type=socket.SOCK_DGRAM) as silent, socket.socket(type=socket.SOCK_DGRAM) as greedy:
        silent.bind((loopback(), PORT))
        greedy.bind((loopback(), 0))
        cache.config_maps.set(dns_config(stubDomains={"slow.example": [f"{silent.getsockname()[0]}:{PORT}"]}))
        async with upstream() as good, serving(cache, f"{good.address}:{PORT}") as address:
            for number in range(300):
                greedy.sendto(dnslib.DNSRecord.question(f"n{number}.slow.example").pack(), (address, PORT))
                await asyncio.sleep(0)
            assert data(await resolve(address, "www.example.org")) == ["192.0.2.7"]


async def test_node_names_resolve_but_cannot_replace_a_public_name():
    def node(name, address):
        status = core_v1.NodeStatus(addresses=(core_v1.NodeAddress(type="InternalIP", address=address),))
        return core_v1.Node(metadata=meta_v1.ObjectMeta(name=name), status=status)

    async def resolve(server, name, kind="A"):
        reply = dnslib.DNSRecord.parse(await send(server, dnslib.DNSRecord.question(name, kind).pack()))
        return dnslib.RCODE[reply.header.rcode], [str(record.rdata) for record in reply.rr]

    cache = populated_cache()
    names = ("pi1", "pi2.home.arpa", "www.example.org", "localhost")
    cache.nodes.replace([node(name, f"192.168.1.{number}") for number, name in enumerate(names, start=1)])
    async with upstream() as fake, serving(cache, f"{fake.address}:{PORT}") as server:
        # The second round is answered from the caches.
        for _ in range(2):
            assert await resolve(server, "pi1") == ("NOERROR", ["192.168.1.1"])
            assert await resolve(server, "pi1", "AAAA") == ("NOERROR", [])
            assert await resolve(server, "1.1.168.192.in-addr.arpa", "PTR") == ("NOERROR", ["pi1."])
            assert await resolve(server, "pi2.home.arpa") == ("NOERROR", ["192.168.1.2"])
            assert await resolve(server, "www.example.org") == ("NOERROR", ["192.0.2.7"])
            assert await resolve(server, "localhost") == ("NXDOMAIN", [])
        cache.nodes.set(node("pi1", "192.168.1.9"))
        assert await resolve(server, "pi1") == ("NOERROR", ["192.168.1.9"])
        cache.nodes.delete(Key("", "pi1"))
        assert await resolve(server, "pi1") == ("NXDOMAIN", [])


@pytest.mark.parametrize("steps", range(1, 5))
async def test_server_that_was_canceled_while_starting_answers_after_its_restart(steps):
    address = loopback()
    server = DnsServer(populated_cache(), addresses=[address], port=PORT)
    first_run = asyncio.create_task(server.run())
    for _ in range(steps):
        await asyncio.sleep(0)
    await cancel_and_wait(first_run)

    # The new sockets get the descriptor numbers of the old ones.
    second_run = asyncio.create_task(server.run())
    try:
        await listening(second_run, address)
        query = dnslib.DNSRecord.question("web.a.svc.cluster.local").pack()
        async with asyncio.timeout(10):
            answers = [await send(address, query), *await send_stream(address, query)]
    finally:
        await cancel_and_wait(second_run)
    assert [data(dnslib.DNSRecord.parse(each)) for each in answers] == [["10.96.7.1"]] * 2
