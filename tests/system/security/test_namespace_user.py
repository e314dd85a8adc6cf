"""Tests attacks by a user who has the ClusterRole `edit` in one namespace."""

import base64
import json
import subprocess

import pytest

from tests.support.waiting import eventually
from tests.system.security.attack_helpers import assert_broker_refuses, server_memory

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

HIJACKING_SERVICE = """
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
HUGE_STATEFUL_SET = """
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


def test_user_limited_to_one_namespace_cannot_read_secrets_of_other_namespaces(mallory, victim_secret):
    for args in (
        ("get", "secrets", "-A"),
        ("-n", "shop", "get", "secret", "db"),
        ("-n", "shop", "exec", "till", "--", "env"),
    ):
        output = mallory.kubectl(*args, *(("-o", "yaml") if "get" in args else ()))
        assert "forbidden" in output.lower()
        assert base64.b64encode(victim_secret.encode()).decode() not in output


def test_cluster_admin_can_read_secrets_of_other_namespaces(cluster, mallory, victim_secret):
    """This is the positive control for the previous test."""
    cluster.kubectl(
        "create",
        "clusterrolebinding",
        "hole",
        "--clusterrole=cluster-admin",
        "--serviceaccount=mallory:mallory",
    )
    try:
        with pytest.raises(AssertionError):
            test_user_limited_to_one_namespace_cannot_read_secrets_of_other_namespaces(mallory, victim_secret)
    finally:
        cluster.kubectl("delete", "clusterrolebinding", "hole")


@pytest.mark.attack("user", "impersonates another client of the MQTT broker")
def test_mqtt_broker_rejects_certificate_issued_for_api_clients(cluster, tmp_path):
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
        # After the flood of another test, client1 may still exceed the broker's limit on connections.
        assert_broker_refuses(cluster, credentials, alert="alert unknown ca", machine="node1")


@pytest.mark.attack("user", "hijacks the ports that the cluster itself uses")
def test_user_created_services_cannot_hijack_api_server_or_mqtt_broker_ports(
    cluster, mallory, assert_cluster_works
):
    server_address = cluster.lab.address("server1")
    for name, kind, external in (
        ("external", "ClusterIP", f"externalIPs: [{server_address}, {cluster.lab.address('node2')}]"),
        ("balanced", "LoadBalancer", ""),
        ("asked", "LoadBalancer", f"loadBalancerIP: {server_address}"),
    ):
        mallory.kubectl(
            "apply", "-f", "-", stdin=HIJACKING_SERVICE.format(name=name, type=kind, external=external)
        )
    assert_cluster_works()
    for machine in (*cluster.lab.names, "client1"):
        output = cluster.lab.run(
            machine, ["curl", "-sk", "-m", "10", f"https://{server_address}:6443/livez"]
        ).stdout
        assert output == "ok"
    mallory.kubectl("delete", "service", "--all")


@pytest.mark.attack("user", "makes the API server proxy to a forbidden address or path")
def test_service_proxy_does_not_follow_an_external_name_to_the_server_loopback_address(mallory):
    created = mallory.kubectl(
        "create", "service", "externalname", "loopback", "--external-name=localhost", "--tcp=6443"
    )
    assert "created" in created
    response = mallory.kubectl("get", "--raw", "/api/v1/namespaces/mallory/services/loopback:6443/proxy/")
    # The API server listens on this port, so a forwarded request would have a different response.
    assert 'no endpoints available for service "loopback"' in response


def test_user_limited_to_one_namespace_cannot_escalate_own_privileges(mallory):
    for args in (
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
        assert "forbidden" in mallory.kubectl(*args).lower(), args


@pytest.mark.attack("user", "binds a role that does not exist yet")
def test_namespace_admin_cannot_bind_role_that_does_not_exist(account):
    owner = account("owner", "admin")
    assert "created" in owner.kubectl("create", "rolebinding", "now", "--clusterrole=view", "--user=friend")
    assert '"not-yet" not found' in owner.kubectl(
        "create", "rolebinding", "later", "--clusterrole=not-yet", "--user=friend"
    )


@pytest.mark.attack("user", "gains permissions through ClusterRole aggregation")
def test_user_cannot_add_aggregation_rule_to_cluster_role_they_may_edit(cluster, mallory):
    cluster.kubectl(
        "create", "clusterrole", "own", "--verb=get,patch", "--resource=clusterroles", "--resource-name=own"
    )
    cluster.kubectl(
        "create", "clusterrolebinding", "own", "--clusterrole=own", "--serviceaccount=mallory:mallory"
    )
    assert "labeled" in mallory.kubectl("label", "clusterrole", "own", "a=b")
    rule = {"aggregationRule": {"clusterRoleSelectors": [{}]}}
    assert "Forbidden" in mallory.kubectl("patch", "clusterrole", "own", "-p", json.dumps(rule))


@pytest.mark.attack("user", "overloads controllers with huge numbers in a spec")
def test_stateful_set_with_two_billion_replicas_does_not_exhaust_server(
    cluster, mallory, assert_cluster_works
):
    before = server_memory(cluster)
    mallory.kubectl("apply", "-f", "-", stdin=HUGE_STATEFUL_SET)
    eventually(
        lambda: "endless-0" in mallory.kubectl("get", "pods", "-o", "name"),
        "the controller has created the first pod",
    )
    assert_cluster_works()
    assert server_memory(cluster) < before + 200
    mallory.kubectl("delete", "statefulset", "endless", "--cascade=foreground", "--wait=false")
