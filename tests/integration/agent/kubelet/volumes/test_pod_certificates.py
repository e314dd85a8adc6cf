"""Tests the requests for the certificates of pods, with the real process that generates their keys."""

import base64
import logging

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from edgekube.agent.kubelet.volumes.pod_certificates import PodCertificates
from edgekube.api.types import core_v1, meta_v1
from edgekube.protocol.base import Disconnected


async def test_generated_request_belongs_to_the_generated_key():
    key, stub = await PodCertificates(None)._new_request("ECDSAP256")
    request = x509.load_der_x509_csr(base64.b64decode(stub))
    assert request.public_key() == load_pem_private_key(key.encode(), None).public_key()


async def test_alternating_failures_are_each_logged_once(caplog):
    caplog.set_level(logging.INFO)
    causes = ["is offline", "timed out"] * 3

    async def request(_order):
        raise Disconnected(causes.pop())

    certificates = PodCertificates(request)
    pod = core_v1.Pod(
        metadata=meta_v1.ObjectMeta(name="web", uid="uid-web"), spec=core_v1.PodSpec(containers=())
    )
    for _ in range(len(causes)):
        credential = await certificates.get(pod, ("identity", 0), key_type="ECDSAP256")
        credential.due = 0
    assert (caplog.text.count("is offline"), caplog.text.count("timed out")) == (1, 1)
