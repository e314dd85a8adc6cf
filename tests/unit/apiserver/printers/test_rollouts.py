"""Tests the columns of `kubectl get stagedrollouts`."""

from datetime import UTC, datetime

import msgspec

from edgekube.apiserver.printers.rollouts import rollout_cells
from edgekube.server.controllers.rollouts.plan import plan
from tests.support.rollout_states import FIRST_REVISION, observe, pod
from tests.support.tables import cases

WORKING = pod("a", "new")
BROKEN = pod("b", "new", waiting="ErrImagePull")


@cases(
    "pods, workload, phase, updated",
    {
        "working": ([WORKING], {}, "Complete", "1/1"),
        "broken": ([BROKEN], {}, "Progressing", "0/1"),
        "broken on one node": ([WORKING, BROKEN], {}, "Progressing", "1/2"),
        "pod cannot be created": ([], {"missing": 1}, "Progressing", "0/0"),
        "pod has no node": ([pod("a", "new", ready=False, spec={"nodeName": ""})], {}, "Progressing", "0/0"),
        "all nodes are tainted": ([], {"tainted_nodes": frozenset("a")}, "Progressing", "0/0"),
        "no pod is required": ([], {}, "Complete", "0/0"),
    },
)
def test_first_revision_is_complete_only_while_its_pods_work(pods, workload, phase, updated):
    status = plan(observe(pods, status=FIRST_REVISION, **workload)).status
    tree = {"metadata": {"name": "app"}, "status": msgspec.json.decode(msgspec.json.encode(status))}
    assert rollout_cells(tree, datetime.now(UTC))[1:4] == [phase, "<none>", updated]


def test_rollout_without_a_status_has_no_phase():
    assert rollout_cells({"metadata": {"name": "app"}}, datetime.now(UTC))[1] == "<none>"
