"""Numbers that any user may write, as large as the API takes them: the work done for them is counted."""

import msgspec
import pytest

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import batch_v1 as batch
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import key_of
from edgekube.api.types import batch_v1
from edgekube.apiserver.flowcontrol import flow_schemas
from edgekube.controllers import pod_creation
from edgekube.controllers.job import indexes, policy
from edgekube.controllers.job.plan import plan as plan_job
from edgekube.controllers.pod_creation import BURST, creatable, create_in_batches
from edgekube.controllers.statefulset import plan as stateful_plan
from tests.support.controllers import jobs
from tests.support.controllers.jobs import job
from tests.support.controllers.statefulsets import decide, stateful

pytestmark = pytest.mark.attack("user", "asks for huge numbers")

MOST = 2**31 - 1
STEPS = 4 * BURST


class CountedRange:
    """A range that fails when somebody walks through all of it."""

    def __init__(self, *limits):
        self._range = range(*limits)
        self.start = self._range.start
        self.stop = self._range.stop

    def __contains__(self, number):
        return number in self._range

    def __len__(self):
        return len(self._range)

    def __iter__(self):
        for step, number in enumerate(self._range):
            assert step < STEPS, "a loop as long as a user's number"
            yield number


@pytest.fixture(autouse=True)
def _counted(monkeypatch):
    for module in (stateful_plan, indexes):
        monkeypatch.setattr(module, "range", CountedRange, raising=False)


@pytest.mark.parametrize("start", [0, MOST])
@pytest.mark.parametrize("having", [0, 3])
def test_a_stateful_set_is_filled_in_bursts(make, start, having):
    owner = stateful(make, replicas=MOST, policy="Parallel", start=start)
    words = decide(make, owner, " ".join(f"{start + number}:r" for number in range(having))).split()
    # Those that it has wait for a node.
    assert words == [f"+{start + number}" for number in range(having, BURST)]


@pytest.mark.parametrize(
    "spec",
    [
        {"completions": MOST},
        {"completions": None},
        {"completions": MOST, "completion_mode": "Indexed"},
        {"completions": MOST, "completion_mode": "Indexed", "backoff_limit_per_index": 1},
        {
            "completions": MOST,
            "completion_mode": "Indexed",
            "success_policy": batch_v1.SuccessPolicy(
                rules=(batch_v1.SuccessPolicyRule(succeeded_indexes=f"0-{MOST - 1}"),)
            ),
        },
    ],
    ids=["completions", "queue", "indexed", "per-index", "success-policy"],
)
def test_a_job_is_filled_in_bursts(make, spec):
    assert len(plan_job(job(make, parallelism=MOST, **spec), [], jobs.NOW).create) == BURST


def test_a_status_that_names_all_indexes_is_read_up_to_a_limit(make, monkeypatch):
    monkeypatch.setattr(indexes, "MAX_INDEXES", 100)
    status = batch_v1.JobStatus(completed_indexes=f"0-{MOST - 1}", start_time="2026-01-01T00:00:00Z")
    for mode in ("Indexed", "NonIndexed"):
        plan_job(
            job(make, parallelism=2, completions=MOST, completion_mode=mode, status=status), [], jobs.NOW
        )


def test_a_success_policy_counts_without_listing(make):
    rule = batch_v1.SuccessPolicyRule(succeeded_indexes=f"1,5-{MOST - 1}", succeeded_count=3)
    owner = job(make, completions=MOST, success_policy=batch_v1.SuccessPolicy(rules=(rule,)))
    assert not policy.match_success_policy(owner, {1, 4, 5})
    assert policy.match_success_policy(owner, {1, 4, 5, 9})


def test_pods_that_wait_for_a_node_hold_back_more(make):
    waiting = [make.pod(str(n)) for n in range(BURST - 1)]
    running = [make.pod("a", node="n1")] * 1000
    assert creatable(MOST, [*waiting, *running]) == 1
    assert creatable(MOST, [*waiting, make.pod("last"), make.pod("more")]) == 0
    assert creatable(-5, []) == 0


async def test_what_the_api_refuses_is_tried_once(make):
    tried = []
    owner = job(make)

    async def create(item):
        tried.append(item)
        raise ValueError

    with pytest.RaisesGroup(ValueError):
        await create_in_batches(range(BURST), create, owner=owner, owners={key_of(owner): owner})
    assert tried == [0]


@pytest.mark.parametrize("change", [None, {"deletion_timestamp": "2026-01-01T00:00:00Z"}, {"uid": "another"}])
async def test_a_burst_ends_with_its_owner(make, change):
    made = []
    owner = job(make)
    owners = {key_of(owner): owner}

    async def create(item):
        made.append(item)
        meta = msgspec.structs.replace(owner.metadata, **change or {})
        owners[key_of(owner)] = change and msgspec.structs.replace(owner, metadata=meta)

    await create_in_batches(range(BURST), create, owner=owner, owners=owners)
    assert made == [0]


def test_a_priority_level_has_a_usual_number_of_queues():
    limited = {"limitResponse": {"type": "Queue", "queuing": {"queues": 10_000_000}}}
    tree = {"metadata": {"name": "many"}, "spec": {"type": "Limited", "limited": limited}}
    (level,) = flow_schemas.priority_levels_of([tree], 10)
    assert level.queuing.queues == flow_schemas.MAX_QUEUES


@pytest.mark.parametrize(
    ("resource", "more"),
    [
        (apps.REPLICA_SETS, {"replicas": MOST}),
        (apps.STATEFUL_SETS, {"replicas": MOST, "podManagementPolicy": "Parallel", "serviceName": "x"}),
        (batch.JOBS, {"parallelism": MOST}),
    ],
    ids=["replicasets", "statefulsets", "jobs"],
)
async def test_a_controller_stops_while_nobody_runs_its_pods(world, monkeypatch, resource, more):
    monkeypatch.setattr(pod_creation, "BURST", 5)
    pod = {"containers": [{"name": "c", "image": "i"}]}
    if resource is batch.JOBS:
        spec = {"template": {"spec": {**pod, "restartPolicy": "Never"}}, **more}
    else:
        template = {"metadata": {"labels": {"app": "x"}}, "spec": pod}
        spec = {"selector": {"matchLabels": {"app": "x"}}, "template": template, **more}
    tree = {"metadata": {"name": "many", "namespace": "default"}, "spec": spec}
    await world.client.create(resource, msgspec.convert(tree, resource.type))
    await world.quiet()
    assert len(await world.list(core.PODS, namespace="default")) == 5
