"""Tests of the pods for which a node may request a certificate, and of how often."""

from datetime import datetime

import msgspec
import pytest

from edgekube.api.errors import Forbidden, ServiceUnavailable
from edgekube.api.kinds.certificates_v1 import POD_CERTIFICATE_REQUESTS
from edgekube.api.kinds.core_v1 import NODES, PODS, SERVICE_ACCOUNTS
from edgekube.lib import pod_pki
from edgekube.protocol.wire import PodCertificate, PodCertificateOrder
from edgekube.server.hub.requests import pod_certificates
from tests.support.fixed_objects import FixedObjects, changed, named
from tests.support.pod_signer import issued

SOURCE = {"podCertificate": {"signerName": "example.com/a", "keyType": "ED25519"}}
POD = named(
    "web",
    "a",
    spec={
        "containers": [],
        "nodeName": "pi",
        "serviceAccountName": "web",
        "volumes": [{"name": "v", "projected": {"sources": [SOURCE]}}],
    },
)
ORDER = msgspec.msgpack.encode(PodCertificateOrder("a", "web", "uid-web", "v", 0, "stub"))


def handler_for(pod):
    cluster = FixedObjects((PODS, pod), (NODES, named("pi")), (SERVICE_ACCOUNTS, named("web", "a")))
    return pod_certificates.PodCertificateHandler(cluster.client, cluster.informers(), clock=float)


@pytest.mark.parametrize(
    "changes",
    [
        {"status.phase": "Succeeded"},
        {"spec.serviceAccountName": ""},
        {"spec.nodeName": "other"},
        {"spec.volumes": [{"name": "v", "emptyDir": {}}]},
        {"metadata.uid": "successor"},
        {"metadata.name": "other"},
    ],
)
async def test_finished_or_foreign_pod_gets_no_certificate(changes):
    with pytest.raises(Forbidden, match="that its pods mount"):
        await handler_for(changed(POD, changes)).handle("pi", ORDER)


@pytest.mark.looptime
async def test_valid_requests_reach_the_signer_at_a_limited_rate(monkeypatch):
    monkeypatch.setattr(pod_certificates, "REQUEST_BURST", 1)
    handler = handler_for(POD)
    with pytest.raises(ServiceUnavailable, match="waiting for the signer"):
        await handler.handle("pi", ORDER)
    with pytest.raises(Forbidden, match="too often"):
        await handler.handle("pi", ORDER)


@pytest.mark.parametrize(("age_seconds", "refresh_seconds"), [(1000, 2600), (-86400, 3600)])
async def test_refresh_is_not_delayed_by_a_late_request_or_a_slow_clock(age_seconds, refresh_seconds):
    status = issued(pod_pki.new_request("ED25519")[1], hours=2)
    now = datetime.fromisoformat(status["notBefore"]).timestamp() + age_seconds

    async def request_from(cluster):
        handler = pod_certificates.PodCertificateHandler(
            cluster.client, cluster.informers(), clock=lambda: now
        )
        return await handler.handle("pi", ORDER)

    unsigned = FixedObjects((PODS, POD), (NODES, named("pi")), (SERVICE_ACCOUNTS, named("web", "a")))
    with pytest.raises(ServiceUnavailable):
        await request_from(unsigned)
    request = unsigned.writes[0].body | {"status": status}
    reply = await request_from(FixedObjects((PODS, POD), (POD_CERTIFICATE_REQUESTS, request)))
    assert msgspec.msgpack.decode(reply, type=PodCertificate) == PodCertificate(
        status["certificateChain"], refresh_seconds
    )
