"""Tests ClusterRole aggregation on a real cluster."""

import pytest

from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


def test_aggregated_cluster_role_gains_and_loses_rules_of_labeled_roles(cluster, namespace_name):
    try:
        whole = f"""
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {{name: {namespace_name}-whole}}
aggregationRule: {{clusterRoleSelectors: [{{matchLabels: {{part-of: {namespace_name}}}}}]}}
rules: []
"""
        cluster.create(whole)
        cluster.kubectl("create", "clusterrole", f"{namespace_name}-part", "--verb=get", "--resource=pods")
        cluster.kubectl("label", "clusterrole", f"{namespace_name}-part", f"part-of={namespace_name}")

        def rules():
            return cluster.json("get", "clusterrole", f"{namespace_name}-whole").get("rules") or []

        eventually(
            lambda: [rule["resources"] for rule in rules()] == [["pods"]],
            "the rules of the labeled role are aggregated",
        )
        cluster.kubectl("delete", "clusterrole", f"{namespace_name}-part")
        eventually(lambda: rules() == [], "the rules of the deleted role are removed")
    finally:
        cluster.kubectl(
            "delete", "clusterrole", f"{namespace_name}-whole", f"{namespace_name}-part", "--ignore-not-found"
        )
