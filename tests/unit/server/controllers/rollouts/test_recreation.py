"""Tests which revision and which node the replacement of a deleted pod inherits."""

from edgekube.server.controllers.rollouts.recreation import data_revision, returning_to, with_inheritance
from edgekube.server.controllers.rollouts.steps import Action, Goal, Step
from edgekube.server.controllers.rollouts.workload import intended_node, replicas_of
from tests.support.rollout_states import NO_TRIALS, observe, pod, successor
from tests.support.tables import cases

REVISIONS = {"old": 1, "between": 2, "new": 3}


def claims(*names):
    return {"volumes": [{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in names]}


OLD = pod("a", spec=claims("data"))
NEW = pod("b", "new", spec=claims("data"))


def recorded(pods, *, action=None, **status):
    observed = observe(pods, status=status, revisions=REVISIONS)
    goal = Goal(revision="new", id="new-0")
    steps = [Step(action, each, goal) for each in replicas_of(observed.workload) if action]
    return with_inheritance(observed.rollout.status, observed.workload, steps=steps).data_revisions


@cases(
    "pods, state, is_required",
    {
        "updated": ([NEW], {}, True),
        "aborted": ([NEW], {"reason": "Aborted"}, False),
        "withdrawn": ([NEW], {"withdrawn_revisions": ("new",)}, False),
        "shared with an old pod": ([OLD, NEW], {}, False),
        "about to switch": ([OLD], {"action": Action.SWITCH}, True),
        "about to download": ([OLD], {"action": Action.DOWNLOAD}, False),
        "trial": ([OLD, successor("a")], {}, True),
        "trial whose old pod is gone": ([successor("a", spec=claims("data"))], {}, True),
        "failed trial": ([OLD, successor("a", "RolledBack")], {}, False),
        "trial of another update": ([OLD, successor("a", revision="older", update_id="older-0")], {}, False),
        "no volume": ([pod("a", "between")], {}, False),
        "ephemeral volume": (
            [pod("a", "new", spec={"volumes": [{"name": "v", "ephemeral": {}}]})],
            {},
            False,
        ),
    },
)
def test_data_requires_a_revision_from_its_start_until_its_rollback(pods, state, is_required):
    assert recorded(pods, **state) == ({"data": "new"} if is_required else {})


def test_pod_gets_the_newest_revision_that_has_written_to_one_of_its_claims():
    observed = observe([], status={"revisions": REVISIONS, "data_revisions": {"x": "between", "y": "new"}})
    assert data_revision(observed.rollout.status, pod("a", spec=claims("x", "y"))) == "new"


@cases("spec, bound_to", {"plain pod": ({}, "b"), "scheduling gate": (NO_TRIALS["new_spec"], "")})
def test_returning_pod_is_bound_directly_unless_it_needs_the_scheduler(spec, bound_to):
    created = returning_to(pod("a", spec={"nodeName": "", **spec}), "b")
    assert (created.spec.node_name, intended_node(created)) == (bound_to, "b")
