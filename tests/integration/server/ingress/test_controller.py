"""Tests that a key that openssl has encrypted does not affect other Ingresses."""

import pytest

from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import networking_v1 as networking
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from tests.support.ingress.certificates import GOOD, with_pass_phrase
from tests.support.ingress.fake_proxy import proxy, until
from tests.support.ingress.objects import encoded, ingress, rule, to

__all__ = ["proxy"]

INGRESS_NAMES = ("a", "b", "c", "d", "e")


@pytest.mark.attack("user", "blocks a component that all users share")
async def test_rejected_ingress_and_encrypted_tls_key_do_not_affect_other_ingresses(api_client, proxy):
    data = {"tls.crt": encoded(GOOD[0].decode()), "tls.key": encoded(with_pass_phrase(GOOD[1]).decode())}
    meta = meta_v1.ObjectMeta(name="locked", namespace="default")
    await api_client.create(core.SECRETS, core_v1.Secret(metadata=meta, type="kubernetes.io/tls", data=data))
    for name in INGRESS_NAMES:
        path = "/refused" if name == "b" else "/"
        tls = ({"hosts": ["c.example.com"], "secretName": "locked"},) if name == "c" else ()
        new_ingress = ingress(rule(f"{name}.example.com", (path, "Prefix", to())), name=name, tls=tls)
        await api_client.create(networking.INGRESSES, new_ingress)

    async def others_are_served():
        return proxy.hosts() == {f"{name}.example.com" for name in INGRESS_NAMES if name != "b"}

    async def events_are_emitted():
        events = (await api_client.list(core.EVENTS)).items
        return {(event.involved_object.name, event.reason) for event in events} >= {
            ("b", "NotServed"),
            ("c", "BadCertificate"),
        }

    async def statuses_are_written():
        found = (await api_client.list(networking.INGRESSES)).items
        return {item.metadata.name for item in found if item.status.load_balancer.ingress} == set(
            INGRESS_NAMES
        ) - {"a"}

    async def marked_as_failed(*names):
        found = (await api_client.list(networking.INGRESSES)).items
        failed = [item for item in found if any(each.ports for each in item.status.load_balancer.ingress)]
        return tuple(item.metadata.name for item in failed) == names

    await until(others_are_served)
    await until(lambda: marked_as_failed("b"))
    await until(events_are_emitted)
    await until(statuses_are_written)
    assert not proxy.served.certificates

    # A rejected Ingress is not checked again on every change, and is served once it is fixed.
    before = proxy.checks
    await api_client.delete(networking.INGRESSES, Key("default", "e"))
    await until(lambda: _is(proxy.hosts, {"a.example.com", "c.example.com", "d.example.com"}))
    assert proxy.checks - before <= 2
    fixed = {"spec": {"rules": [{"host": "b.example.com"}]}}
    await api_client.patch(networking.INGRESSES, Key("default", "b"), fixed)
    await until(lambda: _is(proxy.hosts, {f"{name}.example.com" for name in "abcd"}))
    await until(marked_as_failed)


async def _is(value, expected):
    return value() == expected
