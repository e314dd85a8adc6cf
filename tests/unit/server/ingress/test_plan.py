"""Tests for turning Ingresses into a routing table, and the table into an HAProxy configuration."""

import tracemalloc
from dataclasses import replace

import pytest

from edgekube.api.helpers.annotations import INGRESS_CLASS_ANNOTATION
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, discovery_v1, networking_v1
from edgekube.server.ingress.annotations import read_annotations
from edgekube.server.ingress.haproxy import ProxyOptions, render
from edgekube.server.ingress.plan import DEFAULT_CLASS, is_for_this_controller, plan
from tests.support.ingress.objects import WEB, encoded, ingress, ingress_inputs, klass, rule, to

REDIRECT = "ingress.kubernetes.io/ssl-redirect"


@pytest.mark.parametrize(
    ("item", "classes", "expected"),
    [
        (ingress(), [klass()], True),
        (ingress(cls="nginx"), [klass(), klass("nginx", "x/y")], False),
        (ingress(cls="unknown"), [klass()], False),
        (ingress(cls=None), [klass()], False),
        (ingress(cls=None), [klass(**{DEFAULT_CLASS: "true"})], True),
        (
            ingress(cls=None),
            [klass(**{DEFAULT_CLASS: "true"}), klass("caddy", "x/y", **{DEFAULT_CLASS: "true"})],
            False,
        ),
        (ingress(cls=None, annotations={INGRESS_CLASS_ANNOTATION: "edgekube"}), [klass()], True),
    ],
)
def test_ingress_class_decides_whether_controller_handles_ingress(item, classes, expected):
    assert is_for_this_controller(item, classes) is expected


def test_ingress_hosts_and_routes_are_ordered_most_specific_first():
    paths = [
        ("/", "Prefix", to()),
        ("/a", "Prefix", to()),
        ("/a/b/", "Prefix", to()),
        ("/a", "Exact", to(port="x")),
    ]
    table = plan(
        ingress_inputs(
            ingress(
                rule("", paths[0]), rule("*.b.c", paths[0]), rule("a.b.c", *paths), rule("*.x.b.c", paths[0])
            )
        )
    )
    assert [site.host for site in table.virtual_hosts] == ["a.b.c", "*.x.b.c", "*.b.c", ""]
    assert [(route.path, route.exact) for route in table.virtual_hosts[0].routes] == [
        ("/a", True),
        ("/a/b", False),
        ("/a", False),
        ("/", False),
    ]
    assert table.backends == {
        "default_web_80": ("10.0.0.1:8080", "10.0.0.2:8080"),
        "default_web_x": ("10.0.0.1:9090", "10.0.0.2:9090"),
    }
    assert table.problems == ()


def test_older_ingress_wins_path_conflict():
    younger = ingress(rule("h", ("/", "Prefix", to(port="x"))), name="a", created="2030-01-02T00:00:00Z")
    older = ingress(rule("h", ("/", "Prefix", to())), name="b")
    (site,) = plan(ingress_inputs(younger, older)).virtual_hosts
    assert [route.backend for route in site.routes] == ["default_web_80"]


@pytest.mark.parametrize(
    ("item", "reason", "message"),
    [
        (("/", "Prefix", to("gone")), "BadBackend", "Service default/gone does not exist"),
        (
            ("/", "Prefix", to(port=99)),
            "BadBackend",
            "Service default/web has no port 99. It has 80 (http), 81 (x)",
        ),
        (
            ("/a'b", "Prefix", to()),
            "BadPath",
            'path "/a\'b" is longer than 1024 characters or contains unsupported characters',
        ),
        (
            ("/", "Prefix", networking_v1.IngressBackend()),
            "BadBackend",
            "resource backends are not supported. Set backend.service with a name and a port in the Ingress",
        ),
    ],
)
def test_invalid_ingress_backend_or_path_is_reported_with_a_reason_and_message(item, reason, message):
    (problem,) = plan(ingress_inputs(ingress(rule("h", item)))).problems
    assert (Key(problem.subject.namespace, problem.subject.name), problem.reason, problem.message) == (
        Key("default", "i"),
        reason,
        message,
    )


def test_ingress_controller_loads_a_valid_tls_secret_and_reports_a_secret_without_a_key():
    tls = (
        networking_v1.IngressTLS(hosts=("a.b",), secret_name="good"),
        networking_v1.IngressTLS(secret_name="bad"),
    )
    secrets = {
        Key("default", "good"): core_v1.Secret(data={"tls.crt": encoded("C\n"), "tls.key": encoded("K")}),
        Key("default", "bad"): core_v1.Secret(data={"tls.crt": encoded("C")}),
    }
    table = plan(
        ingress_inputs(ingress(rule("a.b"), tls=tls, annotations={REDIRECT: "true"}), secrets=secrets)
    )
    assert table.certificates == {"default_good": (b"C\nK\n", ("a.b",))}
    assert [item.reason for item in table.problems] == ["BadSecret"]
    assert table.virtual_hosts[0].redirect


def test_newer_ingress_cannot_replace_certificate_of_existing_host():
    data = {"tls.crt": encoded("C"), "tls.key": encoded("K")}
    long = "x" * 253
    secrets = {Key("default", name): core_v1.Secret(data=data) for name in ("mine", long)}

    def with_tls(secret, *hosts, **fields):
        tls = (networking_v1.IngressTLS(hosts=hosts, secret_name=secret),)
        return ingress(rule("a.b"), tls=tls, **fields)

    later = {"created": "2030-01-02T00:00:00Z"}
    for newer in (with_tls(long, "a.b", "c.d", name="a", **later), with_tls(long, name="a", **later)):
        table = plan(ingress_inputs(newer, with_tls("mine", "a.b", name="b"), secrets=secrets))
        assert table.certificates["default_mine"][1] == ("a.b",)
        assert not any(
            "a.b" in hosts for name, (_, hosts) in table.certificates.items() if "mine" not in name
        )
        assert all(len(f"{name}.pem") < 255 for name in table.certificates)
        assert [(item.subject.name, item.reason) for item in table.problems] == [("a", "HostTaken")]


def test_conflicting_denylist_annotations_block_all_clients():
    first = {"nginx.ingress.kubernetes.io/denylist-source-range": "10.0.0.0/8"}
    for other in ("haproxy.org/deny-list", "ingress.kubernetes.io/denylist-source-range"):
        assert read_annotations(first | {other: "192.0.2.0/24"}).closed
        assert not read_annotations(first | {other: "10.0.0.0/8"}).closed


def test_tls_entries_that_name_one_secret_share_its_memory():
    size = 60_000
    tls = tuple(networking_v1.IngressTLS(hosts=(f"h{n}.b",), secret_name="big") for n in range(256))
    secret = core_v1.Secret(data={"tls.crt": encoded("C" * size), "tls.key": encoded("K")})
    inputs = ingress_inputs(ingress(rule("h0.b"), tls=tls), secrets={Key("default", "big"): secret})
    tracemalloc.start()
    try:
        table = plan(inputs)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(table.certificates["default_big"][1]) == 256
    assert peak_bytes < 30 * size


def test_spellings_of_one_restricted_path_share_their_rules(tmp_path):
    def rule_count(spellings):
        paths = [("/" * slashes + "a", "Prefix", to("gone")) for slashes in range(1, spellings + 1)]
        table = plan(ingress_inputs(ingress(rule("h", *paths))))
        return render(table, ProxyOptions(directory=tmp_path)).count("var(req.path),hex")

    assert rule_count(100) == rule_count(1) == 4


def test_endpoints_of_service_are_read_once_for_all_paths():
    class CountedSlices(list):
        reads = 0

        def __iter__(self):
            self.reads += 1
            return super().__iter__()

    inputs = ingress_inputs(ingress(rule("h", *[(f"/{number}", "Prefix", to()) for number in range(100)])))
    slices = CountedSlices(inputs.slices[WEB])
    table = plan(replace(inputs, slices={WEB: slices}))
    assert table.backends == {"default_web_80": ("10.0.0.1:8080", "10.0.0.2:8080")}
    assert slices.reads == 1


@pytest.mark.parametrize(("ingress_count", "refused"), [(100, 0), (150, 50)])
def test_backend_servers_of_namespace_are_limited(ingress_count, refused):
    endpoint_slice = discovery_v1.EndpointSlice(
        address_type="IPv4",
        endpoints=tuple(discovery_v1.Endpoint(addresses=(f"10.0.0.{number}",)) for number in range(100)),
        ports=(discovery_v1.EndpointPort(name="http", port=8080),),
    )
    # An annotation gives each Ingress its own backend.
    annotations = {"haproxy.org/timeout-server": "5"}
    items = [
        ingress(rule(f"h{number}", ("/", "Prefix", to())), name=f"i{number}", annotations=annotations)
        for number in range(ingress_count)
    ]
    table = plan(replace(ingress_inputs(*items), slices={WEB: (endpoint_slice,)}))
    assert sum(map(len, table.backends.values())) == 10_000
    assert [site.routes[0].backend for site in table.virtual_hosts].count("nowhere") == refused
    assert ["10000 backend servers" in each.message for each in table.problems] == [True] * refused


def test_repeated_tls_entries_need_no_memory():
    secret = core_v1.Secret(data={"tls.crt": encoded("certificate"), "tls.key": encoded("key")})
    tls = (networking_v1.IngressTLS(secret_name="s"),) * 256
    items = [ingress(*[rule("h")] * 16, name=f"i{number}", tls=tls) for number in range(20)]
    inputs = ingress_inputs(*items, secrets={Key("default", "s"): secret})
    tracemalloc.start()
    try:
        table = plan(inputs)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert table.certificates["default_s"][1] == ("h",)
    assert peak_bytes < 1 << 20


@pytest.mark.parametrize(
    ("allowed", "is_served"), [("", False), ("shop", False), ("shop, default", True), ("*", True)]
)
def test_external_name_backend_needs_the_permission_of_the_ingress_class(allowed, is_served):
    inputs = replace(
        ingress_inputs(ingress(rule("a.test", ("/", "Prefix", to())))),
        classes=(klass(**{"edgekube.io/allow-external-names": allowed}),),
        services={WEB: core_v1.Service(spec=core_v1.ServiceSpec(type="ExternalName", external_name="nas"))},
        external_names={"nas": "192.0.2.9"},
    )
    table = plan(inputs)
    assert ("192.0.2.9:80" in str(table)) == is_served
    assert any("allow-external-names" in each.message for each in table.problems) != is_served
