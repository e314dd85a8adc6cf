"""Tests on a real cluster that the pods of deleted nodes are garbage collected."""

import pytest

from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


@pytest.mark.long
@pytest.mark.extended
def test_pods_of_deleted_node_are_garbage_collected(cluster, namespace_name, k):
    node = f"{namespace_name}-node"
    cluster.kubectl("create", "-f", "-", stdin=f"{{apiVersion: v1, kind: Node, metadata: {{name: {node}}}}}")
    k("run", "p", f"--image={IMAGE}", "--overrides", f'{{"spec":{{"nodeName":"{node}"}}}}')
    cluster.kubectl("delete", "node", node)
    eventually(
        lambda: k("get", "pods", "-o", "name") == "", "the node's pod is deleted", seconds=120, interval=2
    )
