"""Helpers that submit certificate signing requests and run the signer."""

import base64
from datetime import UTC, datetime

from cryptography import x509

from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.resource import Key
from edgekube.api.types import certificates_v1, meta_v1
from edgekube.lib import pki
from edgekube.server.controllers.certificates import signers
from tests.support import waiting

CLIENT = ("digital signature", "client auth")


def pkcs10(subject, *, hosts=()):
    builder = x509.CertificateSigningRequestBuilder().subject_name(pki._name(subject))
    names = pki._alternatives(hosts or subject.hosts)
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    csr = builder.sign(pki._private(pki.new_key()), pki.hashes.SHA256())
    return base64.b64encode(csr.public_bytes(pki.serialization.Encoding.PEM)).decode()


def request(name, subject, signer_name, usages, **spec):
    spec = certificates_v1.CertificateSigningRequestSpec(
        request=pkcs10(subject), signer_name=signer_name, usages=usages, **spec
    )
    return certificates_v1.CertificateSigningRequest(metadata=meta_v1.ObjectMeta(name=name), spec=spec)


class SignerHarness:
    """A client for CertificateSigningRequests, with an adjustable clock for the signing controller."""

    def __init__(self, client):
        self.client = client
        self.clock_offset_seconds = 0.0

    def clock(self):
        return datetime.now(UTC).timestamp() + self.clock_offset_seconds

    async def until(self, name, state):
        async def in_state():
            found = await self.client.get(CERTIFICATE_SIGNING_REQUESTS, Key("", name))
            return found if signers.request_state(found.status) == state else None

        return await waiting.until(in_state, f"request {name} is {state}", seconds=20, interval=0.01)

    async def approve(self, name):
        condition = {"type": "Approved", "status": "True", "reason": "Test", "message": "yes"}
        patch = {"status": {"conditions": [condition]}}
        await self.client.patch(CERTIFICATE_SIGNING_REQUESTS, Key("", name), patch, subresource="approval")
