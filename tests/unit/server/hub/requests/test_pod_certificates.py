"""Tests that a node receives only the trust bundles and certificates that its pods mount."""

import asyncio
import ssl
import time
from functools import partial

import msgspec
import pytest
from msgspec.structs import replace

from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.env.downward import PodPlacement
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.agent.kubelet.volumes.manager import VolumeManager
from edgekube.agent.kubelet.volumes.pod_certificates import PodCertificates
from edgekube.api.errors import Forbidden, ServiceUnavailable
from edgekube.api.kinds.certificates_v1 import CLUSTER_TRUST_BUNDLES, POD_CERTIFICATE_REQUESTS
from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.api.resource import Key, key_of
from edgekube.client.control.informer import Informers
from edgekube.config.kubelet import KubeletConfig
from edgekube.lib import pod_pki
from edgekube.protocol.base import Disconnected
from edgekube.protocol.wire import PodCertificateOrder
from edgekube.server.hub.requests.pod_certificates import PodCertificateHandler
from tests.support.pod_signer import SIGNER, authority, issued, verdict
from tests.support.tasks import running
from tests.support.waiting import until

CERTIFICATE = {
    "podCertificate": {"signerName": SIGNER, "keyType": "ECDSAP256", "credentialBundlePath": "both"}
}


def spec_with_projected_volume(*sources):
    return {
        "automountServiceAccountToken": False,
        "volumes": [{"name": "v", "projected": {"sources": sources}}],
    }


async def set_request_status(cluster, status):
    (request,) = (await cluster.client.list(POD_CERTIFICATE_REQUESTS)).items
    patch = {"status": status(request.spec.stub_pkcs10_request)}
    return await cluster.client.patch(POD_CERTIFICATE_REQUESTS, key_of(request), patch, subresource="status")


async def test_node_receives_only_trust_bundles_that_its_pods_select(cluster):
    ca = authority()
    live = {"live": "yes"}
    for name, labels in (("named", {}), ("live", live), ("next", {})):
        spec = {"signerName": SIGNER, "trustBundle": f"a comment\n{ca}"}
        await cluster.client.create(
            CLUSTER_TRUST_BUNDLES, {"metadata": {"name": f"a.io:b:{name}", "labels": labels}, "spec": spec}
        )
    sources = (
        {"name": "a.io:b:named", "path": "a"},
        {"signerName": SIGNER, "labelSelector": {"matchLabels": live}, "path": "b"},
    )
    await cluster.pod(
        "p", spec=spec_with_projected_volume(*({"clusterTrustBundle": each} for each in sources))
    )
    async with cluster.hub_running(), cluster.node_running() as link, cluster.node_running("n2") as other:

        def has(*names):
            return {each.metadata.name: each.anchors for each in link.cache.trust_bundles} == {
                f"a.io:b:{name}": (ca,) for name in names
            }

        await until(lambda: has("named", "live") and cluster.settled("n1", "n2"))
        for name, labels in (("next", live), ("live", None)):
            await cluster.client.patch(
                CLUSTER_TRUST_BUNDLES, Key("", f"a.io:b:{name}"), {"metadata": {"labels": labels}}
            )
        await until(lambda: has("named", "next"))
        assert not list(other.cache.trust_bundles)


async def test_pod_certificate_volume_waits_for_the_signer_and_keeps_its_certificate_until_renewal(
    cluster, tmp_path, monkeypatch
):
    async def new_request_in_this_process(_certificates, key_type):
        return pod_pki.new_request(key_type)

    monkeypatch.setattr(PodCertificates, "_new_request", new_request_in_this_process)
    pod = await cluster.pod("p", spec=spec_with_projected_volume(CERTIFICATE))
    config = KubeletConfig(node_name="n1", node_ip="", data_dir=tmp_path / "agent")
    file = PodFolder.of(config.pods_dir, pod).volume("v") / "both"
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(lambda: cluster.settled("n1"))

        def agent():
            manager = VolumeManager(
                config,
                link.cache,
                clock=lambda: 0,
                tmpfs=False,
                certificates=PodCertificates(link.reporter.pod_certificate),
            )
            return partial(manager.make, pod, PodPlacement("10.244.0.5", "10.0.0.1"), None)

        make = agent()
        with pytest.raises(VolumeError, match="is waiting for the signer"):
            await make()
        request = await set_request_status(cluster, issued)
        assert (request.spec.node_name, request.spec.pod_uid) == ("n1", pod.metadata.uid)
        assert 3000 < await make() <= 3600
        first = file.read_text()
        make = agent()
        assert await make() <= 1
        assert file.read_text() == first
        request = await set_request_status(cluster, issued)
        await make()
        assert file.read_text().endswith(request.status.certificate_chain)
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(file)


async def test_node_can_request_only_certificates_that_its_own_pods_mount(cluster):
    own, foreign = [
        await cluster.pod(node, node, spec=spec_with_projected_volume({"secret": {"name": "s"}}, CERTIFICATE))
        for node in ("n1", "n2")
    ]
    order = PodCertificateOrder("default", "n1", own.metadata.uid, "v", 1, pod_pki.new_request("ED25519")[1])
    async with cluster.hub_running(), cluster.node_running() as link:
        await until(lambda: cluster.settled("n1"))
        for wrong in (
            {"pod": "n2", "uid": foreign.metadata.uid},
            {"uid": "x"},
            {"volume": "w"},
            {"source": 0},
            {"source": -1},
        ):
            with pytest.raises(Disconnected, match="that its pods mount"):
                await link.reporter.pod_certificate(replace(order, **wrong))
        with pytest.raises(Disconnected, match="is waiting for the signer"):
            await link.reporter.pod_certificate(order)
        request = await set_request_status(cluster, lambda _stub: verdict("Denied"))
        with pytest.raises(Disconnected, match="Denied: Test: so"):
            await link.reporter.pod_certificate(order)
    with pytest.raises(Forbidden):
        await cluster.clients("n1").create(POD_CERTIFICATE_REQUESTS, request)
    meta = {"name": "m-n1", "namespace": "default", "annotations": {"kubernetes.io/config.mirror": "x"}}
    spec = {
        "nodeName": "n1",
        "containers": [{"name": "c", "image": "i"}],
        **spec_with_projected_volume(CERTIFICATE),
    }
    with pytest.raises(Forbidden, match="reference signers"):
        await cluster.clients("n1").create(PODS, {"metadata": meta, "spec": spec})


async def test_pod_certificate_request_waits_until_the_pods_are_loaded(cluster):
    pod = await cluster.pod("p", spec=spec_with_projected_volume(CERTIFICATE))
    await cluster.client.create(NODES, {"metadata": {"name": "n1"}})
    informers = Informers(cluster.client)
    handler = PodCertificateHandler(cluster.client, informers, clock=time.time)
    order = PodCertificateOrder("default", "p", pod.metadata.uid, "v", 0, pod_pki.new_request("ED25519")[1])
    reply = asyncio.create_task(handler.handle("n1", msgspec.msgpack.encode(order)))
    await asyncio.sleep(0)
    async with running(informers.run()):
        with pytest.raises(ServiceUnavailable, match="is waiting for the signer"):
            await reply
