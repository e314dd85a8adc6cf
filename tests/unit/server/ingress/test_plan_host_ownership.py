"""Tests that a namespace cannot take over any part of another namespace's host."""

from dataclasses import replace

import pytest

from edgekube.api.kinds.core_v1 import NAMESPACES
from edgekube.api.kinds.networking_v1 import INGRESSES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, networking_v1
from edgekube.server.ingress.plan import plan
from edgekube.server.ingress.rejected import RefusedIngresses
from tests.support.ingress.objects import encoded, ingress, ingress_inputs, rule, to

pytestmark = pytest.mark.attack("user", "takes over the Ingress host of another namespace")
SHOP = "shop.example.org"
WILDCARD = "*.example.org"
ROOT = ("/", "Prefix", to())
LOGIN = ("/app/login", "Exact", to())
APP = ("/app", "Prefix", to())
SHARE = "edgekube.io/share-hosts-with"
REDIRECT = {"ingress.kubernetes.io/ssl-redirect": "true"}


def owner(*rules, **fields):
    return ingress(*rules, namespace="shop", **fields)


def newcomer(*rules, **fields):
    # The name of this namespace sorts first, so that it wins wherever names decide.
    return ingress(*rules, namespace="attic", created="2030-01-02T00:00:00Z", **fields)


def tls(*hosts):
    return (networking_v1.IngressTLS(hosts=hosts, secret_name="tls"),)


def table_of(*ingresses):
    secret = core_v1.Secret(data={"tls.crt": encoded("C"), "tls.key": encoded("K")})
    secrets = {Key(namespace, "tls"): secret for namespace in ("shop", "attic", "kube-system")}
    return plan(replace(ingress_inputs(*ingresses, secrets=secrets), default_certificate=b"built-in"))


def namespaces_by_host(table):
    """Return the namespaces whose Services can receive the requests for each host."""
    return {
        site.host: {route.backend.partition("_")[0] for route in site.routes} for site in table.virtual_hosts
    }


def certificates_for(table, host):
    """Return the certificates among which HAProxy chooses for a host. It may prefer a wildcard."""
    patterns = {host, "*." + host.partition(".")[2]}
    named = {name for name, (_, hosts) in table.certificates.items() if patterns.intersection(hosts)}
    fallbacks = [
        name.removesuffix("_default") for name, (_, hosts) in table.certificates.items() if not hosts
    ]
    return named or set((fallbacks or sorted(table.certificates))[:1])


def conflicts(table):
    return {(each.subject.namespace, each.reason) for each in table.problems if "Host" in each.reason}


@pytest.mark.parametrize(
    ("host", "attack"),
    [
        (SHOP, newcomer(rule(SHOP, LOGIN))),
        (SHOP, newcomer(rule(SHOP, ROOT), annotations={SHARE: "*"})),
        (SHOP, newcomer(rule(WILDCARD, ROOT))),
        (SHOP, newcomer(rule(SHOP), tls=tls())),
        (SHOP, newcomer(rule(SHOP), tls=tls(SHOP), annotations=REDIRECT)),
        (WILDCARD, newcomer(rule(SHOP, ROOT))),
        (WILDCARD, newcomer(rule(SHOP))),
        ("", newcomer(rule("", LOGIN))),
        ("", newcomer(default=to())),
    ],
)
def test_newer_ingress_in_another_namespace_changes_nothing_and_both_get_an_event(host, attack):
    alone = table_of(owner(rule(host, APP)))
    table = table_of(attack, owner(rule(host, APP)))
    assert table.virtual_hosts == alone.virtual_hosts
    assert "attic_tls" not in table.certificates
    assert conflicts(table) == {("attic", "HostTaken"), ("shop", "HostContested")}
    assert not any("attic" in each.message for each in table.problems if each.subject.namespace == "shop")

    shared = table_of(attack, owner(rule(host, APP), annotations={SHARE: "other, attic"}))
    assert not conflicts(shared)
    assert shared.virtual_hosts != alone.virtual_hosts or "attic_tls" in shared.certificates


def test_default_backend_receives_only_unknown_hosts_and_the_hosts_of_its_namespace():
    table = table_of(owner(rule(SHOP, APP)), newcomer(rule("own.test", APP), default=to()))
    assert namespaces_by_host(table) == {SHOP: {"shop"}, "own.test": {"attic"}, "": {"attic"}}
    assert [[route.path for route in site.routes] for site in table.virtual_hosts] == [
        ["/app"],
        ["/app", "/"],
        ["/"],
    ]


@pytest.mark.parametrize(
    ("own_tls", "expected"), [((), "default"), (tls(SHOP), "shop_tls"), (tls(WILDCARD), "shop_tls")]
)
@pytest.mark.parametrize(
    "attack",
    [
        newcomer(rule("a.example.org", ROOT), tls=tls(WILDCARD)),
        newcomer(rule("a.example.org", ROOT), tls=tls("a.example.org")),
        newcomer(rule("", ROOT), tls=tls()),
    ],
)
def test_host_never_gets_the_wildcard_or_default_certificate_of_another_namespace(own_tls, expected, attack):
    table = table_of(owner(rule(SHOP, ROOT), tls=own_tls), attack)
    assert certificates_for(table, SHOP) == {expected}
    assert certificates_for(table, attack.spec.rules[0].host or "other.test") == {"attic_tls"}
    assert not conflicts(table)


def test_wildcard_certificate_in_kube_system_serves_the_hosts_of_all_namespaces():
    common = ingress(rule("tls.example.org"), namespace="kube-system", tls=tls(WILDCARD))
    assert certificates_for(table_of(owner(rule(SHOP, ROOT)), common), SHOP) == {"kube-system_tls"}


async def test_namespace_keeps_its_host_while_haproxy_rejects_its_ingress():
    async def check(table):
        return "rejected" if "shop_web_80" in table.backends else ""

    inputs = ingress_inputs(owner(rule(SHOP, ROOT)), newcomer(rule(SHOP, ROOT), rule("own.test", ROOT)))
    assert namespaces_by_host(await RefusedIngresses(check).table(inputs)) == {"own.test": {"attic"}}


async def test_order_of_claims_decides_regardless_of_the_age_of_the_ingresses(api_client):
    async def served():
        return namespaces_by_host(table_of(*(await api_client.list(INGRESSES)).items))

    for name in ("shop", "attic", "third"):
        await api_client.post(NAMESPACES, Key("", ""), "", {"metadata": {"name": name}})
    old = Key("attic", "i")
    await api_client.create(INGRESSES, newcomer(rule("own.test", ROOT)))
    await api_client.create(INGRESSES, owner(rule(SHOP, ROOT)))
    await api_client.create(INGRESSES, ingress(rule(SHOP, ROOT), namespace="third"))
    await api_client.patch(INGRESSES, old, {"spec": {"rules": [rule(SHOP, LOGIN), rule(WILDCARD, ROOT)]}})
    assert await served() == {SHOP: {"shop"}}

    for subresource in ("", "status"):
        for forged in (None, f'{{"{SHOP}": -1}}'):
            patch = {"metadata": {"annotations": {"edgekube.io/host-ranks": forged}}}
            await api_client.patch(INGRESSES, old, patch, subresource=subresource)
            assert await served() == {SHOP: {"shop"}}

    # The namespace keeps its host when it replaces its Ingress. A refused wildcard reserves no other host.
    await api_client.create(INGRESSES, owner(rule(SHOP, ROOT), rule("new.example.org", ROOT), name="second"))
    await api_client.delete(INGRESSES, Key("shop", "i"))
    assert await served() == {SHOP: {"shop"}, "new.example.org": {"shop"}}
    await api_client.delete(INGRESSES, Key("shop", "second"))
    assert await served() == {SHOP: {"third"}}


def test_forced_redirect_leads_to_the_built_in_certificate_if_no_ingress_has_tls():
    forced = {"ingress.kubernetes.io/force-ssl-redirect": "true"}
    assert not table_of(owner(rule(SHOP, ROOT))).certificates
    assert table_of(owner(rule(SHOP, ROOT), annotations=forced)).certificates
