"""Tests that a pod on an offline node makes way for a replacement only after it has certainly stopped."""

from msgspec.structs import replace

from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.api.resource import key_of
from edgekube.server.controllers.nodes import taint_eviction
from tests.support.controllers.local_volumes import node, pod
from tests.support.controllers.offline_context import offline_context, record_writes
from tests.support.tables import cases

UNREACHABLE = {"ready": False, "taints": [{"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"}]}
DELETED = pod(lease=30, is_deleted=True)


@cases(
    "bound, settings, lease_age, deletion",
    {
        "lease has expired": (DELETED, {}, 30, {"grace": 0}),
        "one second early": (DELETED, {}, 29, None),
        "lease could still be renewed": (pod(lease=30), {}, 30, {}),
        "node does not fence": (DELETED, {"labels": {}}, 999, None),
        "node is back": (DELETED, {"ready": True}, 999, None),
        "pod is not fenced": (pod(is_deleted=True), {}, 999, None),
    },
)
async def test_pod_is_deleted_by_force_only_after_its_last_lease(
    monkeypatch, bound, settings, lease_age, deletion
):
    writer = record_writes(monkeypatch, taint_eviction)
    bound = replace(bound, metadata=replace(bound.metadata, deletion_grace_period_seconds=30))
    now = 0
    context = offline_context(
        {PODS: [bound], NODES: [node("a", **UNREACHABLE | settings)]},
        tick=lambda: now,
        pod_lease_age={"a": lease_age}.get,
    )
    reconciler = taint_eviction.TaintEvictionReconciler(context)
    await reconciler.reconcile(key_of(bound))
    now = 30
    await reconciler.reconcile(key_of(bound))
    assert (writer.delete.call_args.kwargs if writer.delete.called else None) == deletion
