"""What controllers and the scheduler write into statuses, as Kubernetes' own do."""

from edgekube.api.helpers.node_features import DECLARED_FEATURES
from edgekube.api.kinds.apps_v1 import DEPLOYMENTS
from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.api.resource import Key
from edgekube.controllers.deployment.status import Conditions
from tests.support.controllers.devices import create, until

PI = Key("", "pi")


def test_a_deployment_s_changed_condition_goes_to_the_end():
    conditions = Conditions((), 0.0)
    for kind, status in (("Available", "False"), ("Progressing", "True"), ("Available", "True")):
        conditions.set(kind, status, "Reason", "")
    assert [one.type for one in conditions.all()] == ["Progressing", "Available"]


async def test_a_pod_waits_for_a_newer_agent_and_is_evicted_by_a_taint(world):
    def condition(kind):
        found = (one for pod in world.informers.of(PODS) for one in pod.status.conditions if one.type == kind)
        return next(((one.reason, one.observed_generation) for one in found), None)

    await world.node("pi")
    rule = {"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [1]}}
    container = {"name": "c", "image": "i", "restartPolicy": "Always", "restartPolicyRules": [rule]}
    template = {
        "metadata": {"labels": {"a": "b"}, "finalizers": ["example.com/look"]},
        "spec": {"containers": [container]},
    }
    await create(
        world.client, DEPLOYMENTS, "web", {"selector": {"matchLabels": {"a": "b"}}, "template": template}
    )
    await until(lambda: condition("PodScheduled") == ("Unschedulable", 1))
    await world.client.patch(
        NODES, PI, {"status": {"declaredFeatures": DECLARED_FEATURES}}, subresource="status"
    )
    assert (await world.rolled_out()).status.terminating_replicas == 0
    await world.client.patch(NODES, PI, {"spec": {"taints": [{"key": "out", "effect": "NoExecute"}]}})
    await until(lambda: condition("DisruptionTarget") == ("DeletionByTaintManager", 1))
