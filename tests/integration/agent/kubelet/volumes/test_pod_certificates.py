"""Tests of the process that generates the private keys of pods."""

import base64

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from edgekube.agent.kubelet.volumes.pod_certificates import PodCertificates


async def test_generated_request_belongs_to_the_generated_key():
    key, stub = await PodCertificates(None)._new_request("ECDSAP256")
    request = x509.load_der_x509_csr(base64.b64decode(stub))
    assert request.public_key() == load_pem_private_key(key.encode(), None).public_key()
