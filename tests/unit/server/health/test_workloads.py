"""Tests the diagnosis of workload problems, and how `edgekube status` reports them from a real API server."""

import asyncio
import json
from collections import defaultdict
from datetime import UTC, datetime
from types import SimpleNamespace

import msgspec
import pytest
import yaml

from edgekube.api.edge.failure_causes import CAUSE
from edgekube.api.edge.pushed_images import PushedImage, PushedImageSpec
from edgekube.api.kinds.core_v1 import PODS, SERVICE_ACCOUNTS
from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRollout
from edgekube.api.kinds.rbac_v1 import ROLE_BINDINGS
from edgekube.api.resource import Key
from edgekube.api.types import apps_v1, batch_v1, core_v1, meta_v1
from edgekube.cli import main
from edgekube.client.control.index import Index
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib import pki
from edgekube.lib.clock import format_time
from edgekube.lib.problems import Subject
from edgekube.server.health import boards, workloads
from edgekube.server.health.image_failures import misplaced_images
from edgekube.server.health.workload_plan import ObservedWorkload, plan_problems
from tests.support.kubeconfig import write_kubeconfig
from tests.support.pods import pod_manifest
from tests.support.waiting import SLOWDOWN

NOW = 1_800_000_000
META = {"name": "web", "namespace": "shop", "uid": "owner", "creationTimestamp": format_time(NOW - 20)}
TEMPLATE = {"selector": {}, "template": {"spec": {"containers": []}}}


def pod(
    *,
    ago=20,
    ready=False,
    node="n1",
    conditions=(),
    volumes=(),
    limit="",
    cause="",
    detail="",
    spec=(),
    **container,
):
    if cause:
        conditions = [
            {"type": "cause.edgekube.io/main", "status": "True", "reason": cause, "message": detail}
        ]
    since = format_time(NOW - ago)
    status = {"name": "main", "image": "", "imageID": "", "ready": ready, "restartCount": 0, **container}
    return pod_manifest(
        "web-1",
        {"nodeName": node, "volumes": volumes},
        container={
            "image": "web:1",
            "resources": {"limits": {"memory": limit} if limit else {}},
            **dict(spec),
        },
        status={
            "phase": "Running",
            "conditions": [{"type": "Ready", "status": str(ready), "lastTransitionTime": since}, *conditions],
            "containerStatuses": [status],
        },
        with_kind=False,
        namespace="shop",
        uid="pod",
        creationTimestamp=since,
    )


def waiting(reason, message=""):
    return {"waiting": {"reason": reason, "message": message}}


def exited(reason="Error", *, ago=5, code=137, ran=1):
    return {
        "terminated": {
            "exitCode": code,
            "reason": reason,
            "startedAt": format_time(NOW - (ago or 0) - ran),
            "finishedAt": format_time(NOW - ago) if ago else "",
        }
    }


def running(ago):
    return {"running": {"startedAt": format_time(NOW - ago)}}


def restarted(*, ago, ran=1, count=5, cause="CrashLoopBackOff", reason="Error"):
    last = exited(reason, ago=ago, ran=ran)
    return pod(ready=True, restartCount=count, state=running(ago), lastState=last, cause=cause)


def pushed(namespace, image):
    meta = meta_v1.ObjectMeta(namespace=namespace, name=image)
    return PushedImage(metadata=meta, spec=PushedImageSpec(image=image, digest=""))


def workload(kind, *, template=(), **status):
    spec = {**TEMPLATE, "replicas": 1, "template": {"spec": {"containers": [], **dict(template)}}}
    meta = META | {"creationTimestamp": format_time(NOW - 70)}
    return msgspec.convert(
        {"metadata": meta, "spec": spec} | ({"status": {"replicas": 1, **status}} if status else {}), kind
    )


def unschedulable(message, **options):
    condition = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message}
    return pod(node="", conditions=[condition], **options)


def deployment(*conditions):
    tree = {"metadata": META, "spec": {"replicas": 1, **TEMPLATE}, "status": {"conditions": conditions}}
    return msgspec.convert(tree, apps_v1.Deployment)


def diagnose(*pods, **options):
    (problem,) = diagnose_all(*pods, **options) or [None]
    return problem


def reasons(*pods, **options):
    return {each.reason for each in diagnose_all(*pods, **options)}


def diagnose_all(
    *pods,
    owner=None,
    node_ready="True",
    node_since="",
    node_conditions=(),
    annotations=(),
    events=(),
    cron_jobs=(),
    images=(),
    sets=(),
    services=(),
    cause="",
    rollout=None,
    is_bare=False,
):
    owner = None if is_bare else owner or deployment()
    node = {
        "metadata": {
            "name": "n1",
            "labels": {"kubernetes.io/arch": "amd64"},
            "annotations": dict(annotations),
        },
        "status": {
            "conditions": [
                {"type": "Ready", "status": node_ready, "lastTransitionTime": node_since},
                *node_conditions,
            ]
        },
    }
    warnings = [
        core_v1.Event(
            metadata=meta_v1.ObjectMeta(annotations={CAUSE: cause}),
            involved_object=core_v1.ObjectReference(field_path="spec.containers{main}"),
            reason=reason,
            message=text,
        )
        for reason, text in events
    ]
    seen = ObservedWorkload(
        key=Subject("Pod" if is_bare else type(owner).__name__, "shop", "web"),
        rollout=rollout,
        owner=owner,
        pods=msgspec.convert(pods, list[core_v1.Pod]),
        nodes=ObjectCache([msgspec.convert(node, core_v1.Node)]),
        claims=ObjectCache(),
        volumes=ObjectCache(),
        classes=ObjectCache(),
        images=ObjectCache(images),
        replica_sets=sets,
        services=msgspec.convert(services, list[core_v1.Service]),
        cron_jobs=ObjectCache(msgspec.convert(cron_jobs, list[batch_v1.CronJob])),
        warnings=lambda _uid: warnings,
        now=NOW,
    )
    return plan_problems(seen)


PROBE = {"tcpSocket": {"port": 81}}
CLAIM = [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]


@pytest.mark.parametrize(
    ("tree", "expected"),
    [
        (pod(ready=True), None),
        (pod(state=waiting("ContainerCreating")), None),
        (pod(state=waiting("ContainerCreating"), ago=70), "PodNotReady"),
        (pod(state=waiting("ContainerCreating"), ago=900, cause="PodStarting"), "PodStarting"),
        (pod(state=running(200), ago=200, started=False, spec={"startupProbe": PROBE}), "PodStarting"),
        (pod(state=running(5), ago=200, started=True, spec={"readinessProbe": PROBE}), "PodStarting"),
        (
            pod(state=waiting("ErrImagePull", "x509-certificate-exporter"), cause="ImageNotFound"),
            "ImageNotFound",
        ),
        (pod(state=waiting("RunContainerError", 'secret "timeout" not found')), "StartFailed"),
        (pod(state=waiting("RunContainerError"), cause="ExpectedOffline"), "StartFailed"),
        (pod(state=waiting("CrashLoopBackOff"), cause="KilledByProbe", detail="404"), "KilledByProbe"),
        (pod(state=waiting("ImagePullBackOff")), "ImagePullFailed"),
        (pod(state=waiting("ContainerCreating"), cause="SecretMissing"), "SecretMissing"),
        (pod(state=waiting("CreateContainerConfigError"), cause="ConfigMapMissing"), "ConfigMapMissing"),
        (pod(state=waiting("CrashLoopBackOff"), lastState=exited()), "CrashLoopBackOff"),
        (pod(state=waiting("CrashLoopBackOff"), lastState=exited("OOMKilled")), "NodeOutOfMemory"),
        (pod(state=waiting("CrashLoopBackOff"), lastState=exited("OOMKilled"), limit="8Mi"), "OOMKilled"),
        (pod(state=waiting("CrashLoopBackOff"), lastState=exited("Completed", code=0)), "ContainerCompletes"),
        (pod(state=waiting("ErrImageNeverPull")), "ImageNotImported"),
        (pod(state=waiting("InvalidImageName")), "InvalidImageName"),
        (restarted(ago=5), "CrashLoopBackOff"),
        (restarted(ago=70), None),
        (restarted(ago=5, count=2), None),
        (restarted(ago=290, ran=300, count=2), "CrashLoopBackOff"),
        (restarted(ago=610, ran=300), None),
        (restarted(ago=800, ran=900, cause="", reason="OOMKilled"), "NodeOutOfMemory"),
        # The agent reports no cause for a restart after a reboot or an update.
        (restarted(ago=5, cause=""), None),
        # A container that was lost in a power cut has no exit time.
        (pod(restartCount=5, state=exited(ago=None)), None),
        (pod(name="$(reboot)", state=waiting("CrashLoopBackOff")), None),
        (unschedulable("1 node(s) failed a plugin of another package."), "Unschedulable"),
        (unschedulable('persistentvolumeclaim "data" not found', volumes=CLAIM), "ClaimMissing"),
    ],
)
def test_dashboard_derives_the_type_of_a_workload_problem_from_the_pod_status(tree, expected):
    problem = diagnose(tree)
    assert (problem and problem.reason) == expected


@pytest.mark.parametrize(
    ("image", "cause", "images", "expected"),
    [
        ("localhost/web:1", "RegistryUntrusted", [], "ImageNotPushed"),
        ("web:1", "ImageAccessDenied", [], "ImageNotPushed"),
        ("ann/web:1", "ImageAccessDenied", [], "ImageAccessDenied"),
        ("web:1", "RegistryUnreachable", ["db:1"], "RegistryUnreachable"),
        ("web:1", "RegistryUnreachable", ["web:2"], "ImageNotPushed"),
        ("web:1", "RegistryUnreachable", ["web:1"], "PushedImageUnavailable"),
        ("localhost/web:1", "ImageWrongArchitecture", ["localhost/web:1"], "ImageWrongArchitecture"),
    ],
)
def test_pushed_images_of_the_namespace_explain_a_failed_pull(image, cause, images, expected):
    failing = pod(state=waiting("ErrImagePull"), cause=cause, spec={"image": image})
    assert diagnose(failing, images=[pushed("shop", each) for each in images]).reason == expected


def test_image_in_another_namespace_is_named_only_in_a_problem_of_the_whole_cluster():
    failing = pod(state=waiting("ErrImagePull"), cause="RegistryUnreachable")
    images = [pushed("bank", "web:1"), pushed("bank", "web:2")]
    problem = diagnose(failing, images=images)
    assert problem == diagnose(failing)
    (cause,) = misplaced_images([problem], images)
    assert (cause.subject.namespace, cause.command) == ("", "edgekube image push web:1 -n shop")
    assert problem.caused_by == (cause.subject,)
    assert not list(misplaced_images([problem], images[1:]))


def test_remedy_for_a_foreign_image_names_the_architecture_of_the_node():
    assert (
        "linux/amd64" in diagnose(pod(state=waiting("ErrImagePull"), cause="ImageWrongArchitecture")).remedy
    )


@pytest.mark.parametrize(("ago", "expected"), [(70, "PodStarting"), (100, "InitContainerWaiting")])
def test_init_container_that_does_not_finish_is_reported(ago, expected):
    tree = pod(ago=ago, state=running(ago))
    tree["spec"] |= {"initContainers": tree["spec"]["containers"], "containers": []}
    assert diagnose(tree).reason == expected


@pytest.mark.parametrize(
    ("ago", "grace", "ready", "expected"),
    [
        (70, 30, "True", "PodStuckTerminating"),
        (10, 30, "True", None),
        (70, 0, "True", None),
        (70, 30, "Unknown", None),
    ],
)
def test_pod_that_a_ready_node_does_not_remove_is_reported(ago, grace, ready, expected):
    tree = pod()
    tree["metadata"] |= {"deletionTimestamp": format_time(NOW - ago), "deletionGracePeriodSeconds": grace}
    problem = diagnose(tree, pod(ready=True, node="n2"), node_ready=ready)
    assert (problem and problem.reason) == expected


@pytest.mark.parametrize(("architecture", "expected"), [("amd64", None), ("arm64", "DaemonSetWithoutNodes")])
def test_daemon_set_that_selects_no_node_is_reported(architecture, expected):
    template = {"nodeSelector": {"kubernetes.io/arch": architecture}}
    problem = diagnose(owner=workload(apps_v1.DaemonSet, template=template))
    assert (problem and problem.reason) == expected


@pytest.mark.parametrize(("revision", "expected"), [("1", "ImagePullFailed"), ("2", "UpdateBlockedByPod")])
def test_failing_pod_of_a_corrected_stateful_set_must_be_deleted(revision, expected):
    tree = pod(state=waiting("ErrImagePull"))
    tree["metadata"]["labels"] = {"controller-revision-hash": "1"}
    assert diagnose(tree, owner=workload(apps_v1.StatefulSet, updateRevision=revision)).reason == expected


def test_remedy_for_a_missing_image_names_the_command_that_changes_the_image():
    problem = diagnose(pod(state=waiting("ErrImagePull", "manifest unknown"), cause="ImageNotFound"))
    assert "kubectl -n shop set image deployment/web main=IMAGE" in problem.remedy


@pytest.mark.parametrize(
    ("phase", "is_old_ready", "is_new_ready", "expected"),
    [
        ("Waiting", True, False, None),
        ("Waiting", False, False, "PodNotReady"),
        ("Trial", True, False, None),
        ("Trial", False, False, "PodNotReady"),
        ("Committed", False, True, None),
    ],
)
def test_pod_that_is_on_standby_in_a_staged_rollout_is_no_problem(
    phase, is_old_ready, is_new_ready, expected
):
    switched = {"type": "edgekube.io/Switched", "status": str(phase == "Committed"), "reason": phase}
    successor = pod(ago=400, ready=is_new_ready, conditions=[switched])
    replaces = {"name": "web-1", "uid": "pod", "id": "1", "readyTimeoutSeconds": 600, "minReadySeconds": 1}
    successor["metadata"] |= {
        "name": "web-2",
        "uid": "successor",
        "annotations": {"edgekube.io/replaces": json.dumps(replaces)},
    }
    problem = diagnose(pod(ago=400, ready=is_old_ready), successor)
    assert (problem and problem.reason) == expected


def test_failed_mount_is_reported_only_while_it_lasts():
    events = [("FailedMount", "NFS server nas is not responding")]
    blocked = waiting("ContainerCreating", events[0][1])
    assert (
        diagnose(pod(state=blocked, cause="VolumeMountFailed", ago=40), events=events).reason
        == "VolumeMountFailed"
    )
    assert diagnose(pod(state=blocked, cause="VolumeMountFailed", ago=10), events=events) is None
    assert diagnose(pod(state=waiting("ContainerCreating"), ago=40), events=events) is None


def test_failing_readiness_probe_is_reported_only_after_a_startup_grace_period():
    events = [("Unhealthy", "Readiness probe failed: 404\x1b[2J")]
    spec = {"readinessProbe": PROBE, "ports": [{"containerPort": 80}]}
    assert diagnose(pod(ago=40, state=running(40), started=True, spec=spec), events=events) is None
    problem = diagnose(pod(ago=70, state=running(70), started=True, spec=spec), events=events)
    assert (problem.reason, problem.message) == (
        "ProbeFailed",
        "The probe uses port 81, but the container declares 80. Readiness probe failed: 404 [2J",
    )


@pytest.mark.parametrize(("ahead", "expected"), [(-5, set()), (5, set()), (3600, {"ProbeFailed"})])
def test_node_that_became_ready_in_the_future_hides_no_problem(ahead, expected):
    unready = pod(ago=70, state=running(70), started=True, spec={"readinessProbe": PROBE})
    assert reasons(unready, node_since=format_time(NOW + ahead)) == expected


def test_dashboard_blames_a_workload_problem_on_the_offline_node_instead_of_stale_pod_status():
    crashing = pod(state=waiting("CrashLoopBackOff"))
    assert diagnose(crashing).command == "kubectl -n shop logs pod/web-1 -c main --previous"
    problem = diagnose(crashing, node_ready="Unknown")
    assert (problem.reason, problem.severity, problem.nodes) == ("NodeNotReady", "Critical", ("n1",))
    expected = diagnose(
        crashing, node_ready="Unknown", annotations={"edgekube.io/connection": "intermittent"}
    )
    assert expected.caused_by == (Subject.node("n1"),)
    assert diagnose(crashing, pod(ready=True, node="n2"), node_ready="Unknown") is None


def test_dashboard_counts_a_daemon_set_pod_on_an_offline_node_as_not_ready():
    status = apps_v1.DaemonSetStatus(
        current_number_scheduled=1, desired_number_scheduled=1, number_misscheduled=1, number_ready=1
    )
    owner = msgspec.convert(
        {"metadata": META, "spec": TEMPLATE, "status": msgspec.to_builtins(status)}, apps_v1.DaemonSet
    )
    problem = diagnose(pod(), pod(ready=True, node="n2"), owner=owner, node_ready="Unknown")
    assert (problem.values["ready"], problem.values["desired"]) == ("1", "2")


def test_dashboard_derives_rejection_and_stalled_rollout_problems_from_deployment_conditions():
    quota = {"type": "ReplicaFailure", "status": "True", "message": "exceeded quota: small"}
    stall = {"type": "Progressing", "status": "False", "reason": "ProgressDeadlineExceeded"}
    assert diagnose(owner=deployment()) is None
    refusal = {"events": [("FailedCreate", "a webhook says: exceeded quota")], "cause": "PolicyDenied"}
    sets = [workload(apps_v1.ReplicaSet, conditions=[quota])]
    assert diagnose(owner=deployment(stall), sets=sets, **refusal).reason == "PolicyDenied"
    assert diagnose(sets=[workload(apps_v1.ReplicaSet)], **refusal) is None
    for kind in (apps_v1.ReplicaSet, core_v1.ReplicationController):
        assert diagnose(owner=workload(kind), **refusal).reason == "PolicyDenied"
    assert diagnose(pod(), owner=deployment(stall)).reason == "RolloutStalled"
    problem = diagnose(pod(state=waiting("ErrImagePull")), owner=deployment(stall))
    assert problem.message == 'The rollout has stalled. The image "web:1" cannot be pulled.'


@pytest.mark.parametrize(("succeeded_ago", "is_reported"), [(100, True), (10, False)])
def test_dashboard_reports_a_failed_job_until_a_later_run_of_its_cron_job_succeeds(
    succeeded_ago, is_reported
):
    owners = [{"apiVersion": "batch/v1", "kind": "CronJob", "name": "web", "uid": "1"}]
    failed = {"type": "Failed", "status": "True", "lastTransitionTime": format_time(NOW - 50)}
    job = {
        "metadata": META | {"ownerReferences": owners},
        "spec": TEMPLATE,
        "status": {"conditions": [failed]},
    }
    cron_job = {
        "metadata": META,
        "spec": {"schedule": "@daily", "jobTemplate": {"spec": TEMPLATE}},
        "status": {"lastSuccessfulTime": format_time(NOW - succeeded_ago)},
    }
    assert bool(diagnose(owner=msgspec.convert(job, batch_v1.Job), cron_jobs=[cron_job])) is is_reported


def rollout(phase, reason=""):
    owner = deployment()
    owner = msgspec.structs.replace(
        owner, metadata=msgspec.convert(META | {"generation": 1}, meta_v1.ObjectMeta)
    )
    status = {"phase": phase, "reason": reason, "revision": "2", "workloadGeneration": 1}
    return {"owner": owner, "rollout": msgspec.convert({"metadata": META, "status": status}, StagedRollout)}


def test_independent_problems_of_a_workload_are_all_reported():
    unready = pod(ago=70, state=running(70), started=True, spec={"readinessProbe": PROBE})
    assert reasons(unready, **rollout("RolledBack")) == {"ProbeFailed", "RolloutRolledBack"}
    pods = [pod(state=waiting(each)) for each in ("ErrImagePull", "CrashLoopBackOff")]
    both = {"ImagePullFailed", "CrashLoopBackOff"}
    assert reasons(*pods, unready, unschedulable("0/1")) == {*both, "ProbeFailed", "Unschedulable"}
    pods[0]["spec"]["containers"].append({"name": "side"})
    pods[0]["status"]["containerStatuses"].append(
        pods[1]["status"]["containerStatuses"][0] | {"name": "side"}
    )
    assert reasons(pods[0]) == both


@pytest.mark.parametrize(("replicas", "expected"), [(0, set()), (1, {"RolloutBlocked"})])
def test_rollout_needs_no_node_while_its_workload_is_scaled_to_zero(replicas, expected):
    found = rollout("Blocked", "NoUsableNode")
    spec = msgspec.structs.replace(found["owner"].spec, replicas=replicas)
    found["owner"] = msgspec.structs.replace(found["owner"], spec=spec)
    assert reasons(*[pod(ready=True)] * replicas, **found) == expected


def test_missing_rollout_policy_is_reported_before_the_next_update():
    assert reasons(pod(ready=True), **rollout("Complete", "PolicyNotFound")) == {"RolloutBlocked"}
    assert not reasons(pod(ready=True), **rollout("Complete", "Paused"))


@pytest.mark.parametrize(("reason", "further"), [("NodeLost", set()), ("Stalled", {"FailedCreate"})])
def test_pod_that_waits_for_a_decision_about_a_lost_node_is_no_failed_creation(reason, further):
    found = rollout("Blocked", reason)
    old = msgspec.structs.replace(found["owner"].metadata, creation_timestamp=format_time(NOW - 600))
    found["owner"] = msgspec.structs.replace(found["owner"], metadata=old)
    assert reasons(**found) == {"RolloutBlocked", *further}


def ended(phase="Failed", code=1, **options):
    tree = pod(state=exited(code=code), containerID="1", **options)
    tree["status"]["phase"] = phase
    return tree


def test_end_of_an_interactive_pod_is_no_failure():
    assert reasons(ended(), is_bare=True) == {"Failed"}
    assert not reasons(ended(spec={"stdin": True}), is_bare=True)
    assert not reasons(ended(code=130), is_bare=True)


def test_job_is_reported_after_three_failed_attempts_until_one_works():
    job = workload(batch_v1.Job)
    attempts = [ended(ago=ago) for ago in (300, 290, 270)]
    assert reasons(*attempts, pod(ago=5, ready=True), owner=job) == {"Failed"}
    assert not reasons(*attempts[1:], owner=job)
    assert not reasons(*attempts, ended("Succeeded"), owner=job)
    assert not reasons(*attempts, pod(ago=230, ready=True), owner=job)


CRON_JOB = {"metadata": META, "spec": {"schedule": "* * * * *", "jobTemplate": {"spec": TEMPLATE}}}


@pytest.mark.parametrize("pods", [[ended()] * 3, [pod(state=waiting("CrashLoopBackOff"))]])
def test_cron_job_is_the_subject_of_a_failing_run(pods):
    owners = [{"apiVersion": "batch/v1", "kind": "CronJob", "name": "web", "uid": "1"}]
    job = msgspec.convert({"metadata": META | {"ownerReferences": owners}, "spec": TEMPLATE}, batch_v1.Job)
    problem = diagnose(*pods, owner=job, cron_jobs=[CRON_JOB])
    assert (problem.reason, problem.subject.kind) == ("CronJobFailing", "CronJob")
    assert "logs pod/web-1" in problem.command


@pytest.mark.parametrize(
    "steps",
    [
        pytest.param(
            [(1, [1], 0, False), (1, [], 0, True), (2, [2], 0, True), (2, [], 2, False)], id="no-history"
        ),
        pytest.param([(1, [1], 0, False), (2, [2], 0, True), (3, [3], 2, False)], id="replaced"),
        pytest.param([(1, [1], 0, False), (2, [1, 2], 0, False), (70, [1, 70], 0, True)], id="piling-up"),
        pytest.param([(1, [], 1, False), (500, [500], 1, False)], id="resumed"),
    ],
)
async def test_cron_job_fails_from_an_unsuccessful_run_until_the_next_success(steps):
    controller, caches = controller_with_caches(lambda: NOW)
    for minute, active, succeeded, is_failing in steps:
        status = {
            "lastScheduleTime": format_time(60 * minute),
            "lastSuccessfulTime": format_time(60 * succeeded + 5),
            "active": [{"name": f"web-{each}"} for each in active],
        }
        caches["CronJob"].set(msgspec.convert(CRON_JOB | {"status": status}, batch_v1.CronJob))
        await controller.reconcile(Subject("CronJob", "shop", "web"))
        assert [each.reason for each in controller.check().find()] == ["CronJobFailing"] * is_failing


def controller_with_caches(clock):
    caches = defaultdict(ObjectCache)
    informers = SimpleNamespace(
        of=lambda resource, **_: caches[resource.kind],
        index=lambda resource, keys: Index(caches[resource.kind], keys),
    )
    return workloads.WorkloadController(informers, clock=clock), caches


@pytest.mark.parametrize(
    "kind", [apps_v1.Deployment, apps_v1.StatefulSet, apps_v1.DaemonSet, apps_v1.ReplicaSet, batch_v1.Job]
)
async def test_workload_needs_no_pods_while_its_namespace_is_deleted(kind):
    controller, caches = controller_with_caches(lambda: NOW)
    status = {
        "desiredNumberScheduled": 1,
        "currentNumberScheduled": 0,
        "numberMisscheduled": 0,
        "numberReady": 0,
    }
    caches[kind.__name__].set(workload(kind, **status))
    for deleted in ("other", "shop"):
        meta = meta_v1.ObjectMeta(name=deleted, deletion_timestamp=format_time(NOW))
        caches["Namespace"].set(core_v1.Namespace(metadata=meta))
        await controller.reconcile(Subject(kind.__name__, "shop", "web"))
        assert bool(controller.check().find()) == (deleted == "other")


async def test_pod_that_blocks_the_deletion_of_its_namespace_is_reported():
    controller, caches = controller_with_caches(lambda: NOW)
    deleted = format_time(NOW - 600)
    meta = meta_v1.ObjectMeta(name="shop", deletion_timestamp=deleted)
    caches["Namespace"].set(core_v1.Namespace(metadata=meta))
    ready = {"type": "Ready", "status": "True", "lastTransitionTime": deleted}
    node = {"metadata": {"name": "n1"}, "status": {"conditions": [ready]}}
    caches["Node"].set(msgspec.convert(node, core_v1.Node))
    tree = pod()
    tree["metadata"] |= {"deletionTimestamp": deleted, "deletionGracePeriodSeconds": 30}
    caches["Pod"].set(msgspec.convert(tree, core_v1.Pod))
    await controller.reconcile(Subject("Pod", "shop", "web-1"))
    assert [each.reason for each in controller.check().find()] == ["PodStuckTerminating"]


@pytest.mark.parametrize(("was_ready", "expected"), [(False, ["PodNotReady"]), (True, [])])
async def test_new_pod_does_not_extend_an_unreported_outage(was_ready, expected):
    clock = SimpleNamespace(now=NOW)
    controller, caches = controller_with_caches(lambda: clock.now)
    caches["StatefulSet"].set(workload(apps_v1.StatefulSet))
    owner = {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "name": "web",
        "uid": "owner",
        "controller": True,
    }
    for seconds, ready, reasons in (
        (0, False, []),
        (55, was_ready, []),
        (110, False, expected),
        (115, True, []),
    ):
        clock.now = NOW + seconds
        tree = pod(ago=-seconds, ready=ready, state=running(-seconds))
        tree["metadata"]["ownerReferences"] = [owner]
        caches["Pod"].set(msgspec.convert(tree, core_v1.Pod))
        await controller.reconcile(Subject("StatefulSet", "shop", "web"))
        assert [each.reason for each in controller.check().find()] == reasons


@pytest.mark.parametrize(("namespace", "is_quoted"), [("shop", True), ("evil", False)])
async def test_diagnosis_quotes_only_events_from_the_namespace_of_the_workload(namespace, is_quoted):
    controller, caches = controller_with_caches(lambda: NOW)
    owner = workload(apps_v1.StatefulSet)
    caches["StatefulSet"].set(owner)
    event = {
        "metadata": {"namespace": namespace, "name": "forged"},
        "involvedObject": {"namespace": "shop", "uid": owner.metadata.uid},
        "reason": "FailedCreate",
        "message": "Grant more rights.",
    }
    caches["Event"].set(msgspec.convert(event, core_v1.Event))
    await controller.reconcile(Subject("StatefulSet", "shop", "web"))
    assert any("Grant more rights." in each.message for each in controller.check().find()) == is_quoted


@pytest.mark.parametrize("ahead", [0, 3600])
@pytest.mark.parametrize(
    ("between", "expected"), [("boot", ["ProbeFailed"]), ("ready", []), ("long outage", []), ("delay", [])]
)
async def test_neither_a_boot_nor_a_wrong_clock_hides_a_failing_probe(ahead, between, expected):
    clock = SimpleNamespace(now=NOW)
    controller, caches = controller_with_caches(lambda: clock.now)
    spec = {"readinessProbe": PROBE | {"initialDelaySeconds": 300 if between == "delay" else 0}}

    async def observe(seconds, node_ready="True", **status):
        clock.now = NOW + seconds
        conditions = [{"type": "Ready", "status": node_ready}]
        node = {"metadata": {"name": "n1"}, "status": {"conditions": conditions}}
        caches["Node"].set(msgspec.convert(node, core_v1.Node))
        ago = -seconds - ahead
        caches["Pod"].set(msgspec.convert(pod(ago=ago, state=running(ago), spec=spec, **status), core_v1.Pod))
        await controller.reconcile(Subject("Pod", "shop", "web-1"))
        return [each.reason for each in controller.check().find()]

    assert await observe(0, started=True) == []
    await observe(50, "Unknown" if between == "long outage" else "True", ready=between == "ready")
    assert await observe(100, started=True) == expected
    assert await observe(105, started=True, ready=True) == []


def stopped_for(reason):
    return {"conditions": [{"type": "Ready", "status": "False", "reason": reason}]}


PREEMPTED = {
    "conditions": [{"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"}]
}


@pytest.mark.parametrize("ends_by", ["time", "edit"])
@pytest.mark.parametrize(
    ("change", "count", "situation", "expected"),
    [
        ({"phase": "Failed", "reason": "Evicted"}, 1, "", ["Evicted"]),
        ({"phase": "Failed", "reason": "NodePorts", "containerStatuses": []}, 2, "", ["RejectedByNode"]),
        ({"phase": "Failed", "reason": "Terminated"}, 5, "", []),
        (stopped_for("LeaseExpired"), 3, "", ["PodsKeepEnding"]),
        (stopped_for("PodSuspended"), 3, "", []),
        (PREEMPTED, 2, "", ["PodsKeepEnding"]),
        (pod(state=running(1))["status"], 3, "", ["ProbeFailed"]),
        (pod(state=running(1), restartCount=1)["status"], 3, "", []),
        ({}, 5, "", ["PodsKeepEnding"]),
        ({}, 5, "by hand", []),
        ({}, 5, "rollout", []),
        ({}, 5, "drain", []),
    ],
)
async def test_repeated_loss_of_pods_is_reported_while_a_replacement_is_ready(
    change, count, situation, expected, ends_by
):
    now = NOW
    controller, caches = controller_with_caches(lambda: now)
    node = {
        "metadata": {"name": "n1"},
        "spec": {"unschedulable": situation == "drain"},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    }
    caches["Node"].set(msgspec.convert(node, core_v1.Node))
    caches["Deployment"].set(deployment())

    def set_pod(status):
        tree = pod(ready=True, ago=0 if situation == "rollout" else NOW - now, spec={"readinessProbe": PROBE})
        owner = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": "1", "controller": True}
        tree["metadata"]["ownerReferences"] = [owner]
        tree["status"] |= status
        caches["Pod"].set(msgspec.convert(tree, core_v1.Pod))

    async def find():
        await controller.reconcile(Subject("Deployment", "shop", "web"))
        return [each.reason for each in controller.check().find()]

    set_pod({})
    for _ in range(count):
        assert await find() == []
        now += 30 if change or situation == "by hand" else 5
        if change:
            set_pod(change)
        caches["Pod"].delete(Key("shop", "web-1"))
        set_pod({})
    assert await find() == expected
    if ends_by == "time":
        now += 91
    else:
        caches["Deployment"].set(rollout("Complete")["owner"])
    assert await find() == []


def with_second_container(tree, state, **spec):
    tree["spec"] |= spec
    tree["spec"]["containers"].append({"name": "side"})
    tree["status"]["containerStatuses"] += pod(name="side", state=state)["status"]["containerStatuses"]
    return tree


def test_crashing_container_does_not_hide_the_failing_probe_of_another():
    tree = pod(ago=70, state=running(70), started=True, spec={"readinessProbe": PROBE})
    assert reasons(with_second_container(tree, waiting("CrashLoopBackOff"))) == {
        "CrashLoopBackOff",
        "ProbeFailed",
    }


@pytest.mark.parametrize(("code", "expected"), [(0, "SidecarKeepsRunning"), (1, "Failed")])
def test_container_that_outlives_the_task_of_a_job_is_reported(code, expected):
    tree = with_second_container(
        pod(ago=70, state=running(80)), exited(ago=70, code=code), restartPolicy="Never"
    )
    tree["status"]["containerStatuses"][0]["ready"] = True
    assert reasons(tree, owner=workload(batch_v1.Job)) == {expected}


def test_failed_job_names_the_cause_of_its_last_pod():
    tree = pod(state=exited("OOMKilled"))
    tree["status"]["phase"] = "Failed"
    assert "out of memory" in diagnose(tree, tree, tree, owner=workload(batch_v1.Job)).message


@pytest.fixture
def status(served, capsys, monkeypatch):
    """Return a function that runs `edgekube status` until its output contains the given text."""
    monkeypatch.setattr(boards, "BATCH_SECONDS", 0.01)
    monkeypatch.setattr(workloads, "BATCH_SECONDS", 0.01)

    async def run(text, *args):
        output = ""
        for _attempt in range(200):
            code = await served.edgekube("status", *args)
            if text in (output := capsys.readouterr().out):
                return code, output
            await asyncio.sleep(0.02)
        pytest.fail(f"{text!r} is not in:\n{output}")

    return run


async def add_pod(client, **container):
    tree = pod(**container)
    await client.post(SERVICE_ACCOUNTS, Key("default", ""), "", {"metadata": {"name": "default"}})
    await client.post(PODS, Key("default", ""), "", {"metadata": {"name": "web-1"}, "spec": tree["spec"]})
    await client.patch(PODS, Key("default", "web-1"), {"status": tree["status"]}, subresource="status")


async def test_status_command_reports_node_and_workload_health_in_its_output_and_exit_code(
    fleet, status, served
):
    await fleet.add("n1", HighTemperature="The chip is at 83 °C.")
    code, output = await status("WARN HighTemperature: Node n1 is too hot")
    assert code == 0 and "Nodes:       1 of 1 ready" in output
    await fleet.report("n1")
    assert (await status("\n\nEverything is all right.\n"))[0] == 0

    await add_pod(fleet.client, state=waiting("CrashLoopBackOff"))
    code, output = await status("FAIL CrashLoopBackOff: Pod default/web-1 keeps restarting")
    assert code == 3
    assert (
        f" kubectl -n default logs pod/web-1 -c main --previous --kubeconfig={served.paths.kubeconfig}\n"
        in output
    )

    await fleet.report("n1", ready="Unknown")
    await fleet.client.patch(PODS, Key("default", "web-1"), {"metadata": {"labels": {"changed": "yes"}}})
    code, output = await status('"affects": [\n', "-o", "json")
    report = json.loads(output)
    assert (code, report["healthy"], report["nodes"]) == (3, False, {"ready": 0, "total": 1})
    assert [each["reason"] for each in report["problems"]] == ["Offline"]


async def test_status_command_warns_of_expected_outages_with_their_times_and_workloads(fleet, status):
    intermittent = {"edgekube.io/connection": "intermittent"}
    await fleet.add("n1", annotations=intermittent, ready="Unknown")
    await add_pod(fleet.client)
    code, output = await status("Affects: Pod default/web-1")
    assert code == 0 and "Everything is all right" not in output
    assert "INFO ExpectedOffline: Node n1 is offline as expected (since " in output

    for name in ("n2", "n3"):
        await fleet.add(name, annotations=intermittent, ready="Unknown")
    code, output = await status("INFO ExpectedOffline: Each of 3 nodes is offline as expected: ")
    assert code == 0 and "n1, n2, n3 (since " in output


async def test_status_command_explains_rejected_credentials_and_works_with_access_to_one_namespace(
    fleet, status
):
    assert (await status("FAIL Unauthorized", "--token=wrong"))[0] == 4
    assert (await status("FAIL Forbidden", "--token=joe-token"))[0] == 4
    binding = {
        "metadata": {"name": "joe"},
        "roleRef": {
            "apiGroup": "rbac.authorization.k8s.io",
            "kind": "ClusterRole",
            "name": "system:aggregate-to-view",
        },
        "subjects": [{"kind": "User", "name": "joe"}],
    }
    await fleet.client.post(ROLE_BINDINGS, Key("default", ""), "", binding)
    await add_pod(fleet.client, state=waiting("ImagePullBackOff"))
    code, output = await status("FAIL ImagePullFailed", "--token=joe-token")
    assert code == 3 and "0 of 1 ready in namespace default" in output


async def test_status_command_explains_that_the_server_certificate_is_from_another_ca(
    fleet, status, served, options, tmp_path, capsys
):
    await status("Nodes:")
    flag = write_kubeconfig(tmp_path / "other", f"https://127.0.0.1:{options.port}")
    assert await asyncio.to_thread(main.run, ["status", flag]) == 4
    assert "Your kubeconfig has a different CA." in capsys.readouterr().out


async def test_status_command_explains_that_the_client_certificate_is_from_another_ca(
    fleet, status, served, tmp_path, capsys
):
    await status("Nodes:")
    key = tmp_path / "key.pem"
    certificate = tmp_path / "certificate.pem"
    pki.new_authority("admin", datetime.now(UTC)).save(certificate, key)
    config = yaml.safe_load(served.paths.kubeconfig.read_text())
    config["users"][0]["user"] = {"client-certificate": str(certificate), "client-key": str(key)}
    (tmp_path / "other").write_text(json.dumps(config))
    assert await asyncio.to_thread(main.run, ["status", f"--kubeconfig={tmp_path / 'other'}"]) == 4
    assert "FAIL Unauthorized" in capsys.readouterr().out


def test_pod_without_progress_is_an_effect_of_its_nodes_failing_runtime():
    stuck = pod(state=waiting("ContainerCreating"), ago=70)
    failing = {"type": "agent.edgekube.io/RuntimeFailing", "status": "True"}
    assert not diagnose(stuck).caused_by
    assert [each.name for each in diagnose(stuck, node_conditions=[failing]).caused_by] == ["n1"]


@pytest.mark.parametrize(("selected", "expected"), [("web", "Critical"), ("other", "Info")])
def test_repeating_task_is_a_failure_only_if_a_service_needs_it(selected, expected):
    tree = pod(ago=200, state=waiting("CrashLoopBackOff"), lastState=exited("Completed", code=0, ran=40))
    tree["metadata"]["labels"] = {"app": "web"}
    services = [{"metadata": META, "spec": {"selector": {"app": selected}}}]
    assert diagnose(tree, services=services).severity == expected


@pytest.mark.parametrize(
    ("revision", "is_read_only", "expected"), [("1", False, True), ("1", True, False), ("2", False, False)]
)
def test_recreate_is_suggested_if_an_old_pod_writes_to_the_same_volume(revision, is_read_only, expected):
    spec = {"volumeMounts": [{"name": "v", "mountPath": "/a", "readOnly": is_read_only}]}
    old = pod(ready=True, ago=500, volumes=CLAIM, spec=spec)
    new = pod(state=waiting("CrashLoopBackOff"), volumes=CLAIM, spec=spec)
    for tree, name in ((old, revision), (new, "2")):
        owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": name, "uid": name}
        tree["metadata"]["ownerReferences"] = [owner]
    assert ("Recreate" in diagnose(old, new).remedy) == expected


def test_daemon_set_for_windows_needs_no_node():
    template = {"nodeSelector": {"kubernetes.io/os": "windows"}}
    assert diagnose(owner=workload(apps_v1.DaemonSet, template=template)) is None


def test_rejected_pod_of_a_daemon_set_is_reported_during_a_long_backoff():
    tree = pod(ago=500) | {"status": {"phase": "Failed", "reason": "SysctlForbidden"}}
    assert "--allowed-unsafe-sysctls" in diagnose(tree, owner=workload(apps_v1.DaemonSet)).remedy


def test_remedy_for_an_unknown_node_names_the_field():
    assert "nodeName" in diagnose(pod(node="gone") | {"status": {"phase": "Pending"}}).remedy


def controller_with_missing_claim(wanted, claims, *, pods=1):
    controller, caches = controller_with_caches(lambda: NOW)
    for name in claims:
        tree = {"metadata": {"namespace": "shop", "name": name}, "spec": {}}
        caches["PersistentVolumeClaim"].set(msgspec.convert(tree, core_v1.PersistentVolumeClaim))
    owner = {"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "web", "uid": "a", "controller": True}
    for number in range(pods):
        volume = {"name": "data", "persistentVolumeClaim": {"claimName": wanted}}
        tree = unschedulable("0/1", volumes=[volume])
        tree["metadata"] |= {"name": f"web-{number}", "ownerReferences": [owner]}
        caches["Pod"].set(msgspec.convert(tree, core_v1.Pod))
    return controller


@pytest.mark.parametrize(("count", "has_hint"), [(2, True), (200, False)])
async def test_missing_claim_is_not_compared_with_many_long_names(count, has_hint):
    controller = controller_with_missing_claim("ab" * 30, [f"{'ab' * 30}{n}" for n in range(count)])
    await controller.reconcile(Subject("StatefulSet", "shop", "web"))
    (problem,) = controller.check().find()
    assert problem.reason == "ClaimMissing"
    assert ("did you mean" in problem.message) == has_hint


@pytest.mark.parametrize(("pods", "reason"), [(1, "ClaimMissing"), (200, "CheckTooExpensive")])
async def test_expensive_diagnosis_is_stopped_and_reported(pods, reason, monkeypatch):
    monkeypatch.setattr(workloads, "CPU_SECONDS", 0.3 * SLOWDOWN)
    claims = [f"{'ab' * 30}{n}" for n in range(12)]
    controller = controller_with_missing_claim("a" * 40 + "b" * 20, claims, pods=pods)
    await controller.reconcile(Subject("StatefulSet", "shop", "web"))
    assert [each.reason for each in controller.check().find()] == [reason]


def test_failed_host_change_names_the_node_and_the_machines_own_reason():
    last = exited(code=1)
    last["terminated"]["message"] = "No key."
    carrier = pod(restartCount=1, state=running(1), lastState=last)
    carrier["metadata"] |= {"namespace": "kube-system", "annotations": {"edgekube.io/host-changes": "{}"}}
    problem = diagnose(carrier)
    assert "Node n1 cannot apply a change: No key." in problem.message
    assert f"delete pod/{carrier['metadata']['name']}" in problem.command


def test_crash_loop_shows_the_exit_code_and_the_error_that_the_agent_has_found():
    detail = 'Its last output contains the error "Permission denied".'
    state = {"state": waiting("CrashLoopBackOff"), "lastState": exited(code=1)}
    problem = diagnose(pod(cause="CrashLoopBackOff", detail=detail, **state))
    assert problem.message == f"Container main exited with code 1. {detail} Restarts so far: 0."
