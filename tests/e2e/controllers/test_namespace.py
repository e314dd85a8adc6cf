"""Tests namespace deletion on a real cluster."""

import pytest

from tests.support.e2e.manifests import IDLE_COMMAND, IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


def test_namespace_deletion_waits_for_finalizers_and_removes_all_objects(cluster, namespace_name, k):
    name = f"{namespace_name}-x"
    cluster.kubectl("create", "namespace", name)
    cluster.kubectl(
        "-n", name, "create", "deployment", "web", f"--image={IMAGE}", "--replicas=2", "--", *IDLE_COMMAND
    )
    cluster.kubectl("-n", name, "create", "configmap", "held")
    cluster.kubectl(
        "-n", name, "patch", "configmap", "held", "-p", '{"metadata":{"finalizers":["example.com/hold"]}}'
    )
    cluster.kubectl("-n", name, "rollout", "status", "deployment/web", "--timeout=60s")
    cluster.kubectl("delete", "namespace", name, "--wait=false")

    def conditions():
        status = cluster.json("get", "namespace", name)["status"]
        return {c["type"]: c["message"] for c in status.get("conditions", ()) if c["status"] == "True"}

    eventually(
        lambda: "NamespaceFinalizersRemaining" in conditions(),
        "the namespace reports its remaining finalizers",
    )
    assert "example.com/hold in 1 resource instances" in conditions()["NamespaceFinalizersRemaining"]
    refused = cluster.kubectl("-n", name, "create", "configmap", "late", check=False)
    assert "because it is being terminated" in refused
    cluster.kubectl(
        "-n",
        name,
        "patch",
        "configmap",
        "held",
        "--type=json",
        "-p",
        '[{"op":"remove","path":"/metadata/finalizers"}]',
    )
    eventually(
        lambda: "NotFound" in cluster.kubectl("get", "namespace", name, check=False),
        "the namespace is deleted",
    )
    assert name not in cluster.kubectl("get", "pods,deploy,cm", "-A")
