"""A node gets the trust bundles and certificates that its pods mount, and no others."""

import ssl
from functools import partial

import pytest
from msgspec.structs import replace

from edgekube.api.errors import Forbidden
from edgekube.api.kinds.certificates_v1 import CLUSTER_TRUST_BUNDLES, POD_CERTIFICATE_REQUESTS
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.resource import Key, key_of
from edgekube.lib import pod_pki
from edgekube.node.common.config import KubeletConfig
from edgekube.node.common.pod_folder import PodFolder
from edgekube.node.env.downward import PodPlacement
from edgekube.node.volumes.base import VolumeError
from edgekube.node.volumes.manager import VolumeManager
from edgekube.node.volumes.pod_certificates import PodCertificates
from edgekube.transport.base import Disconnected
from edgekube.transport.wire import PodCertificateOrder
from tests.support.pod_signer import SIGNER, authority, issued, verdict
from tests.support.waiting import until

CERTIFICATE = {
    "podCertificate": {"signerName": SIGNER, "keyType": "ECDSAP256", "credentialBundlePath": "both"}
}


def mounting(*sources):
    return {
        "automountServiceAccountToken": False,
        "volumes": [{"name": "v", "projected": {"sources": sources}}],
    }


async def answer(world, status):
    (request,) = (await world.client.list(POD_CERTIFICATE_REQUESTS)).items
    patch = {"status": status(request.spec.stub_pkcs10_request)}
    return await world.client.patch(POD_CERTIFICATE_REQUESTS, key_of(request), patch, subresource="status")


async def test_a_node_has_the_bundles_that_its_pods_choose(world):
    ca = authority()
    live = {"live": "yes"}
    for name, labels in (("named", {}), ("live", live), ("next", {})):
        spec = {"signerName": SIGNER, "trustBundle": f"a comment\n{ca}"}
        await world.client.create(
            CLUSTER_TRUST_BUNDLES, {"metadata": {"name": f"a.io:b:{name}", "labels": labels}, "spec": spec}
        )
    sources = (
        {"name": "a.io:b:named", "path": "a"},
        {"signerName": SIGNER, "labelSelector": {"matchLabels": live}, "path": "b"},
    )
    await world.pod("p", spec=mounting(*({"clusterTrustBundle": each} for each in sources)))
    async with world.hub_running(), world.node_running() as link, world.node_running("n2") as other:

        def has(*names):
            return {each.metadata.name: each.anchors for each in link.cache.trust_bundles} == {
                f"a.io:b:{name}": (ca,) for name in names
            }

        await until(lambda: has("named", "live") and world.settled("n1", "n2"))
        for name, labels in (("next", live), ("live", None)):
            await world.client.patch(
                CLUSTER_TRUST_BUNDLES, Key("", f"a.io:b:{name}"), {"metadata": {"labels": labels}}
            )
        await until(lambda: has("named", "next"))
        assert not list(other.cache.trust_bundles)


async def test_a_certificate_is_waited_for_and_serves_until_the_next_is_issued(world, tmp_path):
    pod = await world.pod("p", spec=mounting(CERTIFICATE))
    config = KubeletConfig(node_name="n1", node_ip="", data_dir=tmp_path / "agent")
    file = PodFolder.of(config.pods_dir, pod).volume("v") / "both"
    async with world.hub_running(), world.node_running() as link:
        await until(lambda: world.settled("n1"))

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
        with pytest.raises(VolumeError, match="waits for the signer"):
            await make()
        request = await answer(world, issued)
        assert (request.spec.node_name, request.spec.pod_uid) == ("n1", pod.metadata.uid)
        assert 3000 < await make() <= 3600
        first = file.read_text()
        make = agent()
        assert await make() <= 1
        assert file.read_text() == first
        request = await answer(world, issued)
        await make()
        assert file.read_text().endswith(request.status.certificate_chain)
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(file)


async def test_a_node_orders_only_what_its_own_pods_mount(world):
    own, foreign = [
        await world.pod(node, node, spec=mounting({"secret": {"name": "s"}}, CERTIFICATE))
        for node in ("n1", "n2")
    ]
    order = PodCertificateOrder("default", "n1", own.metadata.uid, "v", 1, pod_pki.new_request("ED25519")[1])
    async with world.hub_running(), world.node_running() as link:
        await until(lambda: world.settled("n1"))
        for wrong in (
            {"pod": "n2", "uid": foreign.metadata.uid},
            {"uid": "x"},
            {"volume": "w"},
            {"source": 0},
            {"source": -1},
        ):
            with pytest.raises(Disconnected, match="that its pods mount"):
                await link.reporter.pod_certificate(replace(order, **wrong))
        with pytest.raises(Disconnected, match="waits"):
            await link.reporter.pod_certificate(order)
        request = await answer(world, lambda _stub: verdict("Denied"))
        with pytest.raises(Disconnected, match="Denied: Test: so"):
            await link.reporter.pod_certificate(order)
    with pytest.raises(Forbidden):
        await world.clients("n1").create(POD_CERTIFICATE_REQUESTS, request)
    meta = {"name": "m-n1", "namespace": "default", "annotations": {"kubernetes.io/config.mirror": "x"}}
    spec = {"nodeName": "n1", "containers": [{"name": "c", "image": "i"}], **mounting(CERTIFICATE)}
    with pytest.raises(Forbidden, match="reference signers"):
        await world.clients("n1").create(PODS, {"metadata": meta, "spec": spec})
