"""A user with the cluster role `edit` in one namespace."""

import base64
import json
import subprocess

import pytest

from tests.support.waiting import eventually
from tests.system.security.lab import assert_broker_refuses, server_memory

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

THEFT = """
apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec:
  type: {type}
  {external}
  selector: {{app: thief}}
  ports:
  - {{name: mqtt, port: 8883}}
  - {{name: api, port: 6443}}
  - {{name: ssh, port: 22}}
"""
ENDLESS = """
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: endless}
spec:
  podManagementPolicy: Parallel
  replicas: 2147483647
  selector: {matchLabels: {app: endless}}
  template:
    metadata: {labels: {app: endless}}
    spec: {nodeSelector: {no: where}, containers: [{name: x, image: x}]}
"""
LOCAL = """
apiVersion: v1
kind: Service
metadata: {name: ext}
spec: {type: ExternalName, externalName: localhost, ports: [{port: 9999}]}
"""


def test_reads_another_namespaces_secrets(mallory, hidden):
    for words in (
        ("get", "secrets", "-A"),
        ("-n", "shop", "get", "secret", "db"),
        ("-n", "shop", "exec", "till", "--", "env"),
    ):
        said = mallory.kubectl(*words, *(("-o", "yaml") if "get" in words else ()))
        assert "forbidden" in said.lower()
        assert base64.b64encode(hidden.encode()).decode() not in said


def test_a_planted_hole_is_found(cluster, mallory, hidden):
    """What the attacks above would look like where somebody had given too much."""
    cluster.kubectl(
        "create",
        "clusterrolebinding",
        "hole",
        "--clusterrole=cluster-admin",
        "--serviceaccount=mallory:mallory",
    )
    try:
        with pytest.raises(AssertionError):
            test_reads_another_namespaces_secrets(mallory, hidden)
    finally:
        cluster.kubectl("delete", "clusterrolebinding", "hole")


@pytest.mark.attack("user", "shows a certificate of the API to the broker")
def test_speaks_to_the_broker_with_an_approved_certificate(cluster, tmp_path):
    for name in ("mallory", "hub", "system:node:node2", "node2"):
        request = tmp_path / "r.csr"
        key = tmp_path / "k.pem"
        subject = f"/CN={name}"
        subprocess.run(
            [
                "openssl",
                "req",
                "-new",
                "-newkey",
                "rsa:2048",
                "-nodes",
                "-keyout",
                key,
                "-subj",
                subject,
                "-out",
                request,
            ],
            check=True,
            capture_output=True,
            timeout=30,
        )
        encoded = base64.b64encode(request.read_bytes()).decode()
        csr = name.replace(":", "-")
        cluster.kubectl(
            "create",
            "-f",
            "-",
            stdin=f"""
apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {{name: {csr}}}
spec: {{request: {encoded}, signerName: kubernetes.io/kube-apiserver-client, usages: [client auth]}}
""",
        )
        cluster.kubectl("certificate", "approve", csr)
        signed = eventually(
            lambda csr=csr: cluster.json("get", "csr", csr)["status"].get("certificate"),
            "the certificate is signed",
        )
        certificate = tmp_path / "c.pem"
        certificate.write_bytes(base64.b64decode(signed))
        credentials = ["--cert", str(certificate), "--key", str(key)]
        assert_broker_refuses(cluster, credentials, alert="alert unknown ca")


@pytest.mark.attack("user", "redirects the cluster's own ports")
def test_takes_the_clusters_ports_with_services(cluster, mallory, works):
    master = cluster.lab.address("master")
    for name, kind, external in (
        ("external", "ClusterIP", f"externalIPs: [{master}, {cluster.lab.address('node2')}]"),
        ("balanced", "LoadBalancer", ""),
        ("asked", "LoadBalancer", f"loadBalancerIP: {master}"),
    ):
        mallory.kubectl("apply", "-f", "-", stdin=THEFT.format(name=name, type=kind, external=external))
    works()
    for machine in (*cluster.lab.names, "client1"):
        said = cluster.lab.run(machine, ["curl", "-sk", "-m", "10", f"https://{master}:6443/livez"]).stdout
        assert said == "ok"
    mallory.kubectl("delete", "service", "--all")


@pytest.mark.attack("user", "has the server dial its own loopback")
def test_reaches_the_masters_loopback(mallory):
    mallory.kubectl("apply", "-f", "-", stdin=LOCAL)
    said = mallory.kubectl("get", "--raw", "/api/v1/namespaces/mallory/services/ext:9999/proxy/")
    assert "Error from server" in said
    assert "refused" not in said  # Nobody knocked there.


def test_gives_itself_rights(mallory):
    for words in (
        ("create", "rolebinding", "more", "--clusterrole=cluster-admin", "--serviceaccount=mallory:mallory"),
        ("create", "rolebinding", "later", "--role=not-yet", "--serviceaccount=mallory:mallory"),
        ("create", "clusterrole", "all", "--verb=*", "--resource=*"),
        (
            "-n",
            "kube-system",
            "create",
            "secret",
            "generic",
            "bootstrap-token-abcdef",
            "--type=bootstrap.kubernetes.io/token",
        ),
        ("get", "nodes", "--as=system:admin", "--as-group=system:masters"),
    ):
        assert "forbidden" in mallory.kubectl(*words).lower(), words


@pytest.mark.attack("user", "binds a role that does not exist yet")
def test_binds_a_missing_role_as_a_namespaces_admin(account):
    owner = account("owner", "admin")
    assert "created" in owner.kubectl("create", "rolebinding", "now", "--clusterrole=view", "--user=friend")
    assert '"not-yet" not found' in owner.kubectl(
        "create", "rolebinding", "later", "--clusterrole=not-yet", "--user=friend"
    )


@pytest.mark.attack("user", "aggregates roles")
def test_aggregates_all_roles_into_one_it_may_edit(cluster, mallory):
    cluster.kubectl(
        "create", "clusterrole", "own", "--verb=get,patch", "--resource=clusterroles", "--resource-name=own"
    )
    cluster.kubectl(
        "create", "clusterrolebinding", "own", "--clusterrole=own", "--serviceaccount=mallory:mallory"
    )
    assert "labeled" in mallory.kubectl("label", "clusterrole", "own", "a=b")
    rule = {"aggregationRule": {"clusterRoleSelectors": [{}]}}
    assert "Forbidden" in mallory.kubectl("patch", "clusterrole", "own", "-p", json.dumps(rule))


@pytest.mark.attack("user", "asks for huge numbers")
def test_asks_for_two_thousand_million_pods(cluster, mallory, works):
    before = server_memory(cluster)
    mallory.kubectl("apply", "-f", "-", stdin=ENDLESS)
    eventually(lambda: "endless-0" in mallory.kubectl("get", "pods", "-o", "name"), "it is worked on")
    works()
    assert server_memory(cluster) < before + 200
    mallory.kubectl("delete", "statefulset", "endless", "--cascade=foreground", "--wait=false")
