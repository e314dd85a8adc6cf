"""Tests how the state of a rollout is described."""

import msgspec
import pytest

from edgekube.api.types import apps_v1
from edgekube.cli.names import Name
from edgekube.cli.rollout.progress import state_of
from edgekube.cli.rollout.workloads import Target


@pytest.mark.parametrize(
    ("count", "text"), [(0, "The workload has no pods."), (1, "The pods are updated and ready.")]
)
def test_only_existing_pods_are_described_as_ready(count, text):
    tree = {
        "metadata": {"generation": 1},
        "spec": {"replicas": count, "selector": {}, "template": {"spec": {"containers": []}}},
        "status": {"observedGeneration": 1, "updatedReplicas": count, "readyReplicas": count},
    }
    target = Target(Name("Deployment", "shop", "web"), msgspec.convert(tree, apps_v1.Deployment), None)
    assert state_of(target) == ("Complete", text)
