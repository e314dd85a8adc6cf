"""Tests that the controllers and the scheduler write the same status conditions as Kubernetes."""

from edgekube.api.helpers.node_features import DECLARED_FEATURES
from edgekube.api.kinds.apps_v1 import DEPLOYMENTS
from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.api.resource import Key
from edgekube.server.controllers.deployment.status import Conditions
from tests.support.controllers.devices import create, until

PI = Key("", "pi")


def test_changed_deployment_condition_moves_to_the_end_of_the_list():
    conditions = Conditions((), 0.0)
    for kind, status in (("Available", "False"), ("Progressing", "True"), ("Available", "True")):
        conditions.set(kind, status, "Reason", "")
    assert [one.type for one in conditions.all()] == ["Progressing", "Available"]


async def test_pod_conditions_report_missing_node_features_and_taint_eviction(control_plane):
    def condition(kind):
        found = (
            one
            for pod in control_plane.informers.of(PODS)
            for one in pod.status.conditions
            if one.type == kind
        )
        return next(((one.reason, one.observed_generation) for one in found), None)

    await control_plane.node("pi")
    rule = {"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [1]}}
    container = {"name": "c", "image": "i", "restartPolicy": "Always", "restartPolicyRules": [rule]}
    template = {
        "metadata": {"labels": {"a": "b"}, "finalizers": ["example.com/look"]},
        "spec": {"containers": [container]},
    }
    await create(
        control_plane.client,
        DEPLOYMENTS,
        "web",
        {"selector": {"matchLabels": {"a": "b"}}, "template": template},
    )
    await until(lambda: condition("PodScheduled") == ("Unschedulable", 1))
    await control_plane.client.patch(
        NODES, PI, {"status": {"declaredFeatures": DECLARED_FEATURES}}, subresource="status"
    )
    assert (await control_plane.rolled_out()).status.terminating_replicas == 0
    await control_plane.client.patch(NODES, PI, {"spec": {"taints": [{"key": "out", "effect": "NoExecute"}]}})
    await until(lambda: condition("DisruptionTarget") == ("DeletionByTaintManager", 1))
