"""Tests the API server over TLS with the real kubectl."""

import asyncio
import base64
import shutil

import msgspec
import pytest

from edgekube.lib import pki
from tests.support.apiserver.https import KUBECTL, cluster

__all__ = ["cluster"]
APP = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: c, image: "localhost/x:1", ports: [{containerPort: 80}]}]}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Secret
metadata: {name: s}
stringData: {a: b}
"""


@pytest.mark.skipif(not shutil.which(KUBECTL), reason="kubectl is not installed")
async def test_common_kubectl_commands_work_over_https(cluster):
    run = cluster.kubectl
    assert "deployments" in await run("api-resources")
    assert "deployment.apps/web created" in await run("apply", "-f", "-", stdin=APP)
    assert "deployment.apps/web unchanged" in await run("apply", "-f", "-", stdin=APP)
    assert "maxSurge" in await run("explain", "deployment.spec.strategy.rollingUpdate")
    assert "cluster validation info" in await run("explain", "componentstatuses")
    assert "resourceAttributes" in await run("explain", "selfsubjectaccessreviews.spec")
    assert "scaled" in await run("scale", "deploy/web", "--replicas=3")
    assert "0/3" in await run("get", "deploy", "web", "-o", "wide")
    assert "image updated" in await run("set", "image", "deploy/web", "c=localhost/x:2")
    assert "created" in await run("create", "configmap", "cm", "--from-literal=a=b")
    assert "labeled" in await run("label", "cm", "cm", "x=y")
    for kind, patch in (
        ("merge", '{"data":{"a":"1"}}'),
        ("strategic", '{"data":{"b":"2"}}'),
        ("json", '[{"op":"add","path":"/data/c","value":"3"}]'),
    ):
        assert "patched" in await run("patch", "cm", "cm", "--type", kind, "-p", patch)
    assert await run("get", "cm", "cm", "-o", "jsonpath={.data}") == '{"a":"1","b":"2","c":"3"}'
    assert "condition met" in await run("wait", "--for=jsonpath={.data.a}=1", "cm/cm", "--timeout=5s")
    strict = await run(
        "create", "-f", "-", stdin="{apiVersion: v1, kind: ConfigMap, metadata: {name: z}, datum: {}}", code=1
    )
    assert 'strict decoding error: unknown field "datum"' in strict
    assert "created" in await run("create", "serviceaccount", "default")
    assert (await run("create", "token", "default")).count(".") == 2
    assert "admin" in await run("auth", "whoami")
    assert await run("auth", "can-i", "list", "pods") == "yes\n"
    assert 'deployment.apps "web" deleted' in await run("delete", "-f", "-", stdin=APP)
    assert 'deployments.apps "web" not found' in await run("get", "deploy", "web", code=1)


@pytest.mark.skipif(not shutil.which(KUBECTL), reason="kubectl is not installed")
async def test_kubectl_get_watch_prints_a_table_row_per_change(cluster):
    process = await asyncio.create_subprocess_exec(
        KUBECTL,
        "--kubeconfig",
        cluster.folder / "config",
        "get",
        "cm",
        "-n",
        "default",
        "-w",
        "-o",
        "wide",
        stdout=-1,
    )
    try:
        async with asyncio.timeout(20):
            await cluster.kubectl("create", "configmap", "a")
            assert (await process.stdout.readline()).split() == [b"NAME", b"DATA", b"AGE"]
            assert (await process.stdout.readline()).split()[:2] == [b"a", b"0"]
            await cluster.kubectl("patch", "cm", "a", "-p", '{"data":{"x":"y"}}')
            assert (await process.stdout.readline()).split()[:2] == [b"a", b"1"]
    finally:
        process.kill()
        await process.wait()


@pytest.mark.skipif(not shutil.which(KUBECTL), reason="kubectl is not installed")
async def test_kubectl_approves_and_denies_certificate_signing_requests(cluster):
    for name, subcommand, condition in (("a", "approve", "Approved"), ("b", "deny", "Denied")):
        csr = pki.request(pki.new_key(), pki.Subject(name="bob"))
        spec = {
            "request": base64.b64encode(csr).decode(),
            "signerName": "kubernetes.io/kube-apiserver-client",
            "usages": ["client auth"],
        }
        kind = {"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest"}
        body = {**kind, "metadata": {"name": name}, "spec": spec}
        await cluster.kubectl("create", "-f", "-", stdin=msgspec.json.encode(body).decode())
        assert "Pending" in await cluster.kubectl("get", "csr", name)
        assert await cluster.kubectl("certificate", subcommand, name)
        assert condition in await cluster.kubectl("get", "csr", name)
