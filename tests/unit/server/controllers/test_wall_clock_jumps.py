"""Tests that controller timers are not affected by steps of the wall clock.

For example, a server may boot with yesterday's date, which NTP then corrects.
"""

import time

import msgspec
import pytest

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import batch_v1 as batch
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import policy_v1 as policy
from edgekube.api.resource import Key
from edgekube.api.types import apps_v1, batch_v1, core_v1, meta_v1, policy_v1
from edgekube.client.control.events import EventBroadcaster
from edgekube.client.control.informer import Informers
from edgekube.lib.clock import format_time
from edgekube.server.controllers.context import ControllerContext, ControllerOptions
from edgekube.server.controllers.cronjob.controller import CronJobReconciler
from edgekube.server.controllers.deployment.controller import DeploymentReconciler
from edgekube.server.controllers.disruption.controller import DisruptionReconciler
from edgekube.server.controllers.job.controller import JobReconciler
from edgekube.server.controllers.replicaset.controller import REPLICA_SETS, ReplicaSetReconciler
from edgekube.server.controllers.statefulset.controller import StatefulSetReconciler
from edgekube.server.controllers.ttl_after_finished import TtlAfterFinishedReconciler

DAY = 86400.0
KEY = Key("default", "a")
META = meta_v1.ObjectMeta(name="a", namespace="default")


class Server:
    """Runs reconcilers on demand, with an adjustable wall clock and monotonic clock."""

    def __init__(self, client):
        self.client = client
        self.clock_offset = 0.0
        self.elapsed = 0.0
        self.informers = Informers(client)
        options = ControllerOptions(clock=self.clock, tick=lambda: 1000.0 + self.elapsed)
        self.context = ControllerContext(
            client, self.informers, options, EventBroadcaster(client, options.clock)
        )

    def clock(self):
        return time.time() + self.elapsed + self.clock_offset

    async def reconcile(self, logic):
        """Refresh all caches, reconcile once, and return the requeue delay in seconds."""
        for informer in self.informers:
            await informer._list()
        return await logic.reconcile(KEY)

    async def status(self, resource, **status):
        await self.client.patch(resource, KEY, {"status": status}, subresource="status")


@pytest.fixture
def server(api_client):
    return Server(api_client)


def job(make, **spec):
    template = make.template()
    pod = msgspec.structs.replace(template.spec, restart_policy="Never")
    template = msgspec.structs.replace(template, spec=pod)
    return batch_v1.Job(metadata=META, spec=batch_v1.JobSpec(template=template, suspend=True, **spec))


async def test_job_active_deadline_is_not_affected_by_a_wall_clock_jump(server, make):
    logic = JobReconciler(server.context)
    await server.client.create(batch.JOBS, job(make, active_deadline_seconds=3600))
    await server.client.patch(batch.JOBS, KEY, {"spec": {"suspend": False, "parallelism": 0}})
    await server.reconcile(logic)
    server.clock_offset += DAY
    assert 3590 < await server.reconcile(logic) <= 3601
    server.elapsed += 3602
    await server.reconcile(logic)
    found = await server.client.get(batch.JOBS, KEY)
    assert "DeadlineExceeded" in {condition.reason for condition in found.status.conditions}


async def test_ttl_of_a_finished_job_is_not_affected_by_a_wall_clock_jump(server, make):
    logic = TtlAfterFinishedReconciler(server.context)
    await server.client.create(batch.JOBS, job(make, ttl_seconds_after_finished=3600))
    now = format_time(server.clock())
    await server.status(
        batch.JOBS,
        startTime=now,
        completionTime=now,
        conditions=[
            {"type": kind, "status": "True", "lastTransitionTime": now}
            for kind in ("SuccessCriteriaMet", "Complete")
        ],
    )
    server.clock_offset += DAY
    assert 3590 < await server.reconcile(logic) <= 3601


async def test_deployment_progress_deadline_is_not_affected_by_a_wall_clock_jump(server, make):
    logic = DeploymentReconciler(server.context)
    selector = meta_v1.LabelSelector(match_labels={"app": "web"})
    spec = apps_v1.DeploymentSpec(replicas=1, selector=selector, template=make.template())
    await server.client.create(apps.DEPLOYMENTS, apps_v1.Deployment(metadata=META, spec=spec))
    await server.reconcile(logic)
    server.clock_offset += DAY
    assert 590 < await server.reconcile(logic) <= 602


async def test_pdb_timeout_for_disrupted_pods_is_not_affected_by_a_wall_clock_jump(server, make):
    logic = DisruptionReconciler(server.context)
    spec = policy_v1.PodDisruptionBudgetSpec(
        min_available=1, selector=meta_v1.LabelSelector(match_labels={"app": "web"})
    )
    pod = core_v1.PodSpec(containers=(core_v1.Container(name="c", image="web:1"),))
    budget = policy_v1.PodDisruptionBudget(metadata=META, spec=spec)
    await server.client.create(policy.POD_DISRUPTION_BUDGETS, budget)
    await make_account(server.client)
    meta = meta_v1.ObjectMeta(name="p", namespace="default", labels={"app": "web"})
    await server.client.create(core.PODS, core_v1.Pod(metadata=meta, spec=pod))
    await server.status(policy.POD_DISRUPTION_BUDGETS, disruptedPods={"p": format_time(server.clock())})
    server.clock_offset += DAY
    assert 110 < await server.reconcile(logic) <= 121


async def test_cron_job_is_rechecked_within_a_minute_to_detect_wall_clock_jumps(server, make):
    logic = CronJobReconciler(server.context)
    spec = batch_v1.CronJobSpec(
        schedule="@yearly", job_template=batch_v1.JobTemplateSpec(spec=job(make).spec)
    )
    await server.client.create(batch.CRON_JOBS, batch_v1.CronJob(metadata=META, spec=spec))
    assert await server.reconcile(logic) <= 60


async def test_failed_job_pod_with_a_future_timestamp_is_replaced_after_the_backoff(server, make):
    logic = JobReconciler(server.context)
    await make_account(server.client)
    await server.client.create(batch.JOBS, job(make))
    await server.client.patch(batch.JOBS, KEY, {"spec": {"suspend": False}})
    await server.reconcile(logic)
    await report(server, phase="Failed", startTime=format_time(server.clock() + DAY))
    for pods in (1, 2):
        await server.reconcile(logic)
        assert len((await server.client.list(core.PODS)).items) == pods
        server.elapsed += 11


@pytest.mark.parametrize(
    ("reconciler", "resource", "kind", "spec"),
    [
        (
            lambda context: ReplicaSetReconciler(context, REPLICA_SETS),
            apps.REPLICA_SETS,
            apps_v1.ReplicaSet,
            apps_v1.ReplicaSetSpec,
        ),
        (StatefulSetReconciler, apps.STATEFUL_SETS, apps_v1.StatefulSet, apps_v1.StatefulSetSpec),
    ],
)
async def test_pod_with_a_future_ready_timestamp_becomes_available_after_min_ready_seconds(
    server, make, reconciler, resource, kind, spec
):
    logic = reconciler(server.context)
    await make_account(server.client)
    selector = meta_v1.LabelSelector(match_labels={"app": "web"})
    await server.client.create(
        resource,
        kind(metadata=META, spec=spec(selector=selector, template=make.template(), min_ready_seconds=60)),
    )
    await server.reconcile(logic)
    ready = {"type": "Ready", "status": "True", "lastTransitionTime": format_time(server.clock() + DAY)}
    await report(server, phase="Running", conditions=[ready])
    for available in (0, 1):
        await server.reconcile(logic)
        assert ((await server.client.get(resource, KEY)).status.available_replicas or 0) == available
        server.elapsed += 61


async def report(server, **status):
    [pod] = (await server.client.list(core.PODS)).items
    await server.client.patch(
        core.PODS, Key("default", pod.metadata.name), {"status": status}, subresource="status"
    )


async def make_account(client):
    meta = meta_v1.ObjectMeta(name="default", namespace="default")
    await client.create(core.SERVICE_ACCOUNTS, core_v1.ServiceAccount(metadata=meta))
