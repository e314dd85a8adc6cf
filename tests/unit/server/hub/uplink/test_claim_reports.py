"""Tests how a node's report about an expansion changes the status of a claim."""

import msgspec
import pytest

from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.protocol.wire import ClaimExpansion
from edgekube.server.hub.downlink.node_view import content_version
from edgekube.server.hub.uplink.claim_reports import plan_claim
from tests.support.waiting import until

NOW = "2026-01-01T00:00:00Z"
PENDING = {"type": "FileSystemResizePending", "status": "True"}
STATUS = {
    "capacity": {"storage": "1Gi"},
    "conditions": [PENDING],
    "allocatedResources": {"storage": "2Gi"},
    "allocatedResourceStatuses": {"storage": "NodeResizePending"},
}
CLAIM = msgspec.convert({"spec": {}, "status": STATUS}, core_v1.PersistentVolumeClaim)
VOLUME = core_v1.PersistentVolume(spec=core_v1.PersistentVolumeSpec(capacity={"storage": "2Gi"}))


def after(claim, size_bytes=2 << 30, **result):
    return plan_claim(
        claim, VOLUME, report=ClaimExpansion("shop", "data", "c1", size_bytes, **result), now=NOW
    )


@pytest.mark.parametrize(
    ("is_infeasible", "state"), [(False, "NodeResizePending"), (True, "NodeResizeInfeasible")]
)
def test_failed_expansion_sets_a_condition_that_a_successful_one_removes(is_infeasible, state):
    failed = after(CLAIM, error="no space", is_infeasible=is_infeasible)
    error = {"type": "NodeResizeError", "status": "True", "message": "no space", "lastTransitionTime": NOW}
    expected = STATUS | {"conditions": [PENDING, error], "allocatedResourceStatuses": {"storage": state}}
    assert failed.status == msgspec.convert(expected, core_v1.PersistentVolumeClaimStatus)
    assert msgspec.to_builtins(after(failed).status) == {
        "capacity": {"storage": "2Gi"},
        "allocatedResources": {"storage": "2Gi"},
    }


@pytest.mark.parametrize("size_bytes", [1 << 30, 3 << 30])
def test_report_about_another_size_than_that_of_the_volume_is_ignored(size_bytes):
    assert after(CLAIM, size_bytes) == CLAIM != after(CLAIM)


def test_claim_is_sent_to_the_node_again_after_progress_but_not_after_the_error_of_that_node():
    def version(claim):
        return content_version("v1/persistentvolumeclaims", claim)

    assert version(after(CLAIM, error="no space")) == version(CLAIM) != version(after(CLAIM))


@pytest.mark.attack("stolen board", "changes the status of a claim that its pods do not use")
async def test_only_a_node_whose_pod_uses_a_claim_can_complete_its_expansion(cluster, caplog):
    key = Key("default", "data")
    size = {"storage": "2Gi"}
    modes = {"accessModes": ["ReadWriteOnce"]}
    volume = {"metadata": {"name": "pv"}, "spec": {"capacity": size, "hostPath": {"path": "/a"}, **modes}}
    await cluster.client.create(core.PERSISTENT_VOLUMES, volume)
    spec = {"volumeName": "pv", "resources": {"requests": size}, **modes}
    await cluster.client.create(core.PERSISTENT_VOLUME_CLAIMS, {"metadata": key._asdict(), "spec": spec})
    claim = await cluster.client.patch(
        core.PERSISTENT_VOLUME_CLAIMS, key, {"status": STATUS}, subresource="status"
    )
    await cluster.pod("db", spec={"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]})
    report = ClaimExpansion(*key, claim.metadata.uid, 2 << 30)

    async with cluster.hub_running(), cluster.node_running("n1") as user, cluster.node_running("n2") as other:
        other.reporter.claim_expansion(report)
        await until(lambda: "rejected a request from node n2 (1 so far): Forbidden" in caplog.text)
        assert await cluster.client.get(core.PERSISTENT_VOLUME_CLAIMS, key) == claim
        user.reporter.claim_expansion(report)
        await until(lambda: (found := user.cache.claims.get(key)) and found.status.capacity == size)
