"""Tests for the cluster DNS zone, including property tests with arbitrary names and corrupted responses."""

from unittest.mock import Mock

import dnslib
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.network.dns.forwarder import _cache_entry, _is_response_to
from edgekube.agent.network.dns.message import (
    Answer,
    MalformedMessage,
    Record,
    Type,
    build,
    pack_name,
    parse_query,
)
from edgekube.agent.network.dns.server import _addresses_in
from edgekube.agent.network.dns.zone import Alias, Zone
from edgekube.api.types import core_v1, discovery_v1, meta_v1

WORDS = [
    "web",
    "db",
    "db-0",
    "a",
    "b",
    "svc",
    "pod",
    "cluster",
    "local",
    "_http",
    "_tcp",
    "10-244-1-5",
    "dns",
    "ns",
]
LABELS = st.one_of(
    st.sampled_from(WORDS), st.binary(min_size=1, max_size=9).map(lambda text: text.decode("latin-1"))
)
NAMES = st.lists(LABELS, max_size=7).flatmap(
    lambda labels: st.sampled_from(
        [
            tuple(labels),
            (*labels, "cluster", "local"),
            (*labels, "svc", "cluster", "local"),
            (*labels, "in-addr", "arpa"),
        ]
    )
)


def zone() -> Zone:
    result = Zone("cluster.local", ["10.96.0.10"])
    ports = (core_v1.ServicePort(name="http", port=80),)
    for name, spec in (
        (
            "web",
            core_v1.ServiceSpec(cluster_ip="10.96.7.1", cluster_ips=("10.96.7.1", "fd00::1"), ports=ports),
        ),
        ("db", core_v1.ServiceSpec(cluster_ip="None", ports=ports)),
        ("ns", core_v1.ServiceSpec(type="ExternalName", external_name="a..b")),
    ):
        result.service_changed(
            None, core_v1.Service(metadata=meta_v1.ObjectMeta(namespace="a", name=name), spec=spec)
        )
    endpoints = (discovery_v1.Endpoint(addresses=("10.244.1.5", "odd"), hostname="db-0"),)
    labels = {"kubernetes.io/service-name": "db"}
    result.slice_changed(
        None,
        discovery_v1.EndpointSlice(
            metadata=meta_v1.ObjectMeta(namespace="a", name="db-1", labels=labels),
            address_type="IPv4",
            endpoints=endpoints,
            ports=(discovery_v1.EndpointPort(name="http", port=8080),),
        ),
    )
    return result


ZONE = zone()


@given(NAMES, st.sampled_from([*Type, 99]))
def test_cluster_dns_builds_a_valid_response_for_any_name_in_its_zone(name, kind):
    packed_name = pack_name(name)
    if len(packed_name) > 255:
        return
    query = parse_query(b"\0\1\1\0\0\1\0\0\0\0\0\0" + packed_name + int(kind).to_bytes(2, "big") + b"\0\1")
    answer = ZONE.answer(query.name, query.type)
    if answer is None:
        assert not ZONE.owns(query.name)
        return
    if isinstance(answer, Alias):
        answer = Answer(answers=[answer.record])
    packed = build(query, answer, limit=65535)
    if not all(label.isascii() and label.isprintable() for label in name):
        # dnslib cannot parse these labels.
        return
    parsed = dnslib.DNSRecord.parse(packed)
    assert (len(parsed.rr), len(parsed.auth), len(parsed.ar)) == tuple(
        map(len, (answer.answers, answer.authority, answer.additional))
    )
    # Only negative answers carry the SOA record.
    assert bool(answer.answers) != bool(answer.authority)


def test_dual_stack_service_has_a_and_aaaa_records():
    web = ("web", "a", "svc", "cluster", "local")
    answers = [ZONE.answer(web, kind) for kind in (Type.A, Type.AAAA, Type.ANY)]
    assert [len(answer.answers) for answer in answers if isinstance(answer, Answer)] == [1, 1, 3]


def test_dns_zone_returns_nxdomain_for_namespace_after_its_services_are_deleted():
    dns_zone = zone()
    web = core_v1.Service(metadata=meta_v1.ObjectMeta(namespace="a", name="web"))
    for name in ("web", "db", "ns"):
        old = core_v1.Service(metadata=meta_v1.ObjectMeta(namespace="a", name=name))
        dns_zone.service_changed(old, None)
    dns_zone.service_changed(web, None)
    answer = dns_zone.answer(("a", "svc", "cluster", "local"), Type.A)
    assert isinstance(answer, Answer)
    assert answer.code == 3


QUERY = dnslib.DNSRecord.question("www.example.org")
REPLY = QUERY.reply()
REPLY.add_answer(
    *dnslib.RR.fromZone("www.example.org. 60 IN CNAME x.example.org.\nx.example.org. 60 IN A 192.0.2.7")
)
ALIAS = Alias(
    Record(("out",), Type.CNAME, 5, pack_name(("www", "example", "org"))), ("www", "example", "org")
)


@given(st.integers(0, 90), st.binary(max_size=6), st.integers(12, 200))
def test_corrupted_upstream_dns_response_raises_no_exception(offset, noise, length):
    packed = bytearray(REPLY.pack())
    packed[offset : offset + len(noise)] = noise
    damaged = bytes(packed[:length])
    if len(damaged) < 12:
        return
    _is_response_to(QUERY.pack(), damaged)
    _cache_entry(damaged, 0.0)
    try:
        found = _addresses_in(damaged, ALIAS)
    except MalformedMessage:
        raise AssertionError from None
    assert found is None or all(record.type in {Type.A, Type.AAAA} for record in found)


@pytest.mark.parametrize(("kind", "count"), [(Type.A, 1), (Type.AAAA, 0), (Type.TXT, 0)])
def test_query_for_a_headless_service_builds_no_records_of_other_types(monkeypatch, kind, count):
    build_record = Mock(wraps=Record)
    monkeypatch.setattr("edgekube.agent.network.dns.zone.Record", build_record)
    answer = ZONE.answer(("db", "a", "svc", "cluster", "local"), kind)
    assert (answer.code, len(answer.answers)) == (dnslib.RCODE.NOERROR, count)
    assert [call.args[1] for call in build_record.call_args_list] == [kind if count else Type.SOA]


@pytest.mark.attack("pod", "blocks the agent with input that is slow to process")
def test_dns_srv_query_does_not_scan_the_endpoint_list_once_per_endpoint_or_port():
    class Counted(tuple):
        __slots__ = ()

        def __iter__(self):
            iterations.append(None)
            return super().__iter__()

    iterations = []
    zone = Zone("cluster.local", ())
    names = [f"p{number}" for number in range(100)]
    meta = meta_v1.ObjectMeta(namespace="a", name="db", labels={"kubernetes.io/service-name": "db"})
    spec = core_v1.ServiceSpec(
        cluster_ip="None", ports=tuple(core_v1.ServicePort(name=name, port=1) for name in names)
    )
    zone.service_changed(None, core_v1.Service(metadata=meta, spec=spec))
    zone.slice_changed(
        None,
        discovery_v1.EndpointSlice(
            metadata=meta,
            address_type="IPv4",
            endpoints=Counted(
                discovery_v1.Endpoint(addresses=(f"10.0.{n // 250}.{n % 250}",)) for n in range(1000)
            ),
            ports=tuple(discovery_v1.EndpointPort(name=name, port=n) for n, name in enumerate(names, 1)),
        ),
    )
    assert len(zone.answer(("db", "a", "svc", "cluster", "local"), Type.SRV).additional) == 1000
    assert len(iterations) < 10
