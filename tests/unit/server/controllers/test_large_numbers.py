"""Tests that controllers do a bounded amount of work for the largest numbers that the API accepts."""

import msgspec
import pytest

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import batch_v1 as batch
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import key_of
from edgekube.api.types import batch_v1
from edgekube.apiserver.flowcontrol import flow_schemas
from edgekube.server.controllers import pod_creation
from edgekube.server.controllers.job import indexes, policy
from edgekube.server.controllers.job.plan import plan as plan_job
from edgekube.server.controllers.pod_creation import BURST, creatable_pod_count, create_in_batches
from edgekube.server.controllers.statefulset import plan as stateful_plan
from tests.support.controllers import jobs
from tests.support.controllers.jobs import job
from tests.support.controllers.statefulsets import decide, stateful

pytestmark = pytest.mark.attack("user", "overloads controllers with huge numbers in a spec")

MAX_INT32 = 2**31 - 1
STEPS = 4 * BURST


class CountedRange:
    """A replacement for `range` that fails the test after STEPS iterations."""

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
            assert step < STEPS, "the number of loop iterations depends on a user-supplied number"
            yield number


@pytest.fixture(autouse=True)
def _counted(monkeypatch):
    for module in (stateful_plan, indexes):
        monkeypatch.setattr(module, "range", CountedRange, raising=False)


@pytest.mark.parametrize("start", [0, MAX_INT32])
@pytest.mark.parametrize("existing", [0, 3])
def test_huge_stateful_set_creates_pods_in_limited_bursts(make, start, existing):
    owner = stateful(make, replicas=MAX_INT32, policy="Parallel", start=start)
    actions = decide(make, owner, " ".join(f"{start + number}:r" for number in range(existing))).split()
    # The existing pods are not scheduled yet, so they count against the burst.
    assert actions == [f"+{start + number}" for number in range(existing, BURST)]


@pytest.mark.parametrize(
    "spec",
    [
        {"completions": MAX_INT32},
        {"completions": None},
        {"completions": MAX_INT32, "completion_mode": "Indexed"},
        {"completions": MAX_INT32, "completion_mode": "Indexed", "backoff_limit_per_index": 1},
        {
            "completions": MAX_INT32,
            "completion_mode": "Indexed",
            "success_policy": batch_v1.SuccessPolicy(
                rules=(batch_v1.SuccessPolicyRule(succeeded_indexes=f"0-{MAX_INT32 - 1}"),)
            ),
        },
    ],
    ids=["completions", "queue", "indexed", "per-index", "success-policy"],
)
def test_job_with_huge_parallelism_creates_pods_in_limited_bursts(make, spec):
    assert len(plan_job(job(make, parallelism=MAX_INT32, **spec), [], jobs.NOW).create) == BURST


def test_huge_completed_index_range_in_job_status_is_expanded_only_up_to_a_limit(make, monkeypatch):
    monkeypatch.setattr(indexes, "MAX_INDEXES", 100)
    status = batch_v1.JobStatus(completed_indexes=f"0-{MAX_INT32 - 1}", start_time="2026-01-01T00:00:00Z")
    for mode in ("Indexed", "NonIndexed"):
        plan_job(
            job(make, parallelism=2, completions=MAX_INT32, completion_mode=mode, status=status), [], jobs.NOW
        )


def test_job_success_policy_matches_a_huge_index_range_without_expanding_it(make):
    rule = batch_v1.SuccessPolicyRule(succeeded_indexes=f"1,5-{MAX_INT32 - 1}", succeeded_count=3)
    owner = job(make, completions=MAX_INT32, success_policy=batch_v1.SuccessPolicy(rules=(rule,)))
    assert not policy.match_success_policy(owner, {1, 4, 5})
    assert policy.match_success_policy(owner, {1, 4, 5, 9})


def test_unscheduled_pods_count_against_the_number_of_pods_that_a_controller_may_create_at_once(make):
    waiting = [make.pod(str(n)) for n in range(BURST - 1)]
    running = [make.pod("a", node="n1")] * 1000
    assert creatable_pod_count(MAX_INT32, [*waiting, *running]) == 1
    assert creatable_pod_count(MAX_INT32, [*waiting, make.pod("last"), make.pod("more")]) == 0
    assert creatable_pod_count(-5, []) == 0


async def test_batched_pod_creation_stops_after_the_first_failure(make):
    tried = []
    owner = job(make)

    async def create(item):
        tried.append(item)
        raise ValueError

    with pytest.RaisesGroup(ValueError):
        await create_in_batches(range(BURST), create, owner=owner, owners={key_of(owner): owner})
    assert tried == [0]


@pytest.mark.parametrize("change", [None, {"deletion_timestamp": "2026-01-01T00:00:00Z"}, {"uid": "another"}])
async def test_batched_pod_creation_stops_when_the_owning_workload_is_deleted_or_replaced(make, change):
    created = []
    owner = job(make)
    owners = {key_of(owner): owner}

    async def create(item):
        created.append(item)
        meta = msgspec.structs.replace(owner.metadata, **change or {})
        owners[key_of(owner)] = change and msgspec.structs.replace(owner, metadata=meta)

    await create_in_batches(range(BURST), create, owner=owner, owners=owners)
    assert created == [0]


def test_number_of_queues_in_an_api_priority_and_fairness_level_is_capped():
    limited = {"limitResponse": {"type": "Queue", "queuing": {"queues": 10_000_000}}}
    tree = {"metadata": {"name": "many"}, "spec": {"type": "Limited", "limited": limited}}
    (level,) = flow_schemas.priority_levels_of([tree], 10)
    assert level.queuing.queues == flow_schemas.MAX_QUEUES


@pytest.mark.parametrize(
    ("resource", "more"),
    [
        (apps.REPLICA_SETS, {"replicas": MAX_INT32}),
        (apps.STATEFUL_SETS, {"replicas": MAX_INT32, "podManagementPolicy": "Parallel", "serviceName": "x"}),
        (batch.JOBS, {"parallelism": MAX_INT32}),
    ],
    ids=["replicasets", "statefulsets", "jobs"],
)
async def test_workload_controller_stops_creating_pods_while_they_stay_unscheduled(
    control_plane, monkeypatch, resource, more
):
    monkeypatch.setattr(pod_creation, "BURST", 5)
    pod = {"containers": [{"name": "c", "image": "i"}]}
    if resource is batch.JOBS:
        spec = {"template": {"spec": {**pod, "restartPolicy": "Never"}}, **more}
    else:
        template = {"metadata": {"labels": {"app": "x"}}, "spec": pod}
        spec = {"selector": {"matchLabels": {"app": "x"}}, "template": template, **more}
    tree = {"metadata": {"name": "many", "namespace": "default"}, "spec": spec}
    await control_plane.client.create(resource, msgspec.convert(tree, resource.type))
    await control_plane.quiet()
    assert len(await control_plane.list(core.PODS, namespace="default")) == 5
