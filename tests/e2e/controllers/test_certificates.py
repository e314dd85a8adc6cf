"""Tests the approval, signing and denial of CertificateSigningRequests on a real cluster."""

import base64
import subprocess

import pytest

from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


def request(tmp_path, name, signer):
    key = tmp_path / "key"
    csr = tmp_path / "csr"
    subprocess.run(
        [
            "openssl",
            "req",
            "-new",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-nodes",
            "-subj",
            "/O=makers/CN=jane",
            "-keyout",
            key,
            "-out",
            csr,
        ],
        check=True,
        capture_output=True,
        timeout=30,
    )
    encoded = base64.b64encode(csr.read_bytes()).decode()
    return (
        key,
        f"""
apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {{name: {name}}}
spec: {{request: {encoded}, signerName: {signer}, usages: [client auth], expirationSeconds: 86400}}
""",
    )


def test_approved_csr_yields_working_client_certificate(cluster, namespace_name, anonymous_flags, tmp_path):
    key, manifest = request(tmp_path, namespace_name, "kubernetes.io/kube-apiserver-client")
    cluster.create(manifest)
    assert "Pending" in cluster.kubectl("get", "csr", namespace_name)
    cluster.kubectl("certificate", "approve", namespace_name)
    eventually(
        lambda: "Approved,Issued" in cluster.kubectl("get", "csr", namespace_name),
        "the certificate is issued",
    )
    certificate = tmp_path / "crt"
    certificate.write_bytes(
        base64.b64decode(
            cluster.kubectl("get", "csr", namespace_name, "-o", "jsonpath={.status.certificate}")
        )
    )
    whoami = cluster.kubectl(
        *anonymous_flags,
        "auth",
        "whoami",
        "--client-certificate",
        str(certificate),
        "--client-key",
        str(key),
        "-o",
        "json",
    )
    assert '"username": "jane"' in whoami and '"makers"' in whoami
    cluster.kubectl("delete", "csr", namespace_name)


def test_denied_csr_has_no_certificate(cluster, namespace_name, tmp_path):
    _, manifest = request(tmp_path, namespace_name, "kubernetes.io/kube-apiserver-client")
    cluster.create(manifest)
    cluster.kubectl("certificate", "deny", namespace_name)
    assert "Denied" in cluster.kubectl("get", "csr", namespace_name)
    assert cluster.kubectl("get", "csr", namespace_name, "-o", "jsonpath={.status.certificate}") == ""
    cluster.kubectl("delete", "csr", namespace_name)
