"""Tests that a third-party signer can give a real pod a certificate and a trust bundle.

See KEP-4317 and KEP-3257.
"""

import base64
import json
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from edgekube.lib import pki
from tests.support.client_fixtures import _ignore_leaked_client_sockets
from tests.support.e2e.harness import running_cluster
from tests.support.e2e.manifests import volume_user
from tests.support.waiting import eventually

__all__ = ["_ignore_leaked_client_sockets"]

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]

GROUP = "/apis/certificates.k8s.io/v1"
MERGE = "application/merge-patch+json"
REQUESTS = f"{GROUP}/namespaces/default/podcertificaterequests"
SOURCES = [
    {"clusterTrustBundle": {"name": "barn", "path": "ca"}},
    {
        "podCertificate": {
            "signerName": "example.com/barn",
            "keyType": "ECDSAP256",
            "credentialBundlePath": "own",
        }
    },
]


def issued_status(request, authority):
    """Sign a PodCertificateRequest, and return the status that marks it as issued."""
    key = x509.load_der_x509_csr(base64.b64decode(request["spec"]["stubPKCS10Request"])).public_key()
    times = {
        name: datetime.now(UTC).replace(microsecond=0) + timedelta(hours=hours)
        for hours, name in enumerate(("notBefore", "beginRefreshAt", "notAfter"))
    }
    name = x509.load_pem_x509_certificate(authority.certificate).subject
    builder = (
        x509.CertificateBuilder(name, name, key, 7)
        .not_valid_before(times["notBefore"])
        .not_valid_after(times["notAfter"])
    )
    leaf = builder.sign(serialization.load_pem_private_key(authority.key, None), hashes.SHA256())
    status = {name: time.isoformat() for name, time in times.items()}
    condition = {
        "type": "Issued",
        "status": "True",
        "reason": "Known",
        "message": "",
        "lastTransitionTime": status["notBefore"],
    }
    return status | {
        "conditions": [condition],
        "certificateChain": leaf.public_bytes(serialization.Encoding.PEM).decode(),
    }


def test_pod_waits_for_its_certificate_and_receives_trust_bundle_updates(tmp_path):
    first, second = (pki.new_authority(name, datetime.now(UTC)) for name in ("first", "second"))
    with running_cluster(tmp_path, name="ek-signer") as cluster:
        api = cluster.api

        def read(file):
            return cluster.kubectl("exec", "cow", "--", "cat", f"/data/{file}").encode()

        api.json(
            "POST",
            f"{GROUP}/clustertrustbundles",
            {"metadata": {"name": "barn"}, "spec": {"trustBundle": first.certificate.decode()}},
        )
        cluster.kubectl(
            "apply", "-f", "-", stdin=volume_user("cow", f"projected: {{sources: {json.dumps(SOURCES)}}}")
        )
        (request,) = eventually(lambda: api.json("GET", REQUESTS)["items"], "the node requests a certificate")
        assert cluster.json("get", "pod", "cow")["status"]["phase"] == "Pending"
        api.json(
            "PATCH",
            f"{REQUESTS}/{request['metadata']['name']}/status",
            {"status": issued_status(request, first)},
            content_type=MERGE,
        )
        cluster.kubectl("wait", "--for=condition=Ready", "pod/cow", "--timeout=100s", timeout=110)
        credentials = read("own")
        assert (
            x509.load_pem_x509_certificate(credentials).public_key()
            == serialization.load_pem_private_key(credentials, None).public_key()
        )
        assert read("ca") == first.certificate
        api.json(
            "PATCH",
            f"{GROUP}/clustertrustbundles/barn",
            {"spec": {"trustBundle": second.certificate.decode()}},
            content_type=MERGE,
        )
        eventually(lambda: read("ca") == second.certificate, "the volume has the new trust bundle")
