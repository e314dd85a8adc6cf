"""Tests the diagnosis of workload problems, and how `edgekube status` reports them from a real API server."""

import asyncio
import json
from datetime import UTC, datetime

import msgspec
import pytest
import yaml

from edgekube.api.kinds.core_v1 import PODS, SERVICE_ACCOUNTS
from edgekube.api.kinds.rbac_v1 import ROLE_BINDINGS
from edgekube.api.resource import Key
from edgekube.api.types import apps_v1, batch_v1, core_v1
from edgekube.cli import main
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib import pki
from edgekube.lib.clock import format_time
from edgekube.lib.problems import Subject
from edgekube.server.health import boards, workloads
from edgekube.server.health.pod_failures import WorkloadKey
from edgekube.server.health.workload_plan import ObservedWorkload, plan_problem
from tests.support.kubeconfig import write_kubeconfig
from tests.support.pods import pod_manifest

NOW = 1_800_000_000
META = {"name": "web", "namespace": "shop", "uid": "owner", "creationTimestamp": format_time(NOW - 20)}
TEMPLATE = {"selector": {}, "template": {"spec": {"containers": []}}}


def pod(*, ago=20, ready=False, node="n1", conditions=(), volumes=(), limit="", **container):
    since = format_time(NOW - ago)
    status = {"name": "main", "image": "", "imageID": "", "ready": ready, "restartCount": 0, **container}
    return pod_manifest(
        "web-1",
        {"nodeName": node, "volumes": volumes},
        container={"image": "web:1", "resources": {"limits": {"memory": limit} if limit else {}}},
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


def exited(reason="Error", *, ago=5, code=137):
    return {
        "terminated": {
            "exitCode": code,
            "reason": reason,
            "finishedAt": format_time(NOW - ago) if ago else "",
        }
    }


def unschedulable(message, **options):
    condition = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message}
    return pod(node="", conditions=[condition], **options)


def deployment(*conditions):
    tree = {"metadata": META, "spec": {"replicas": 1, **TEMPLATE}, "status": {"conditions": conditions}}
    return msgspec.convert(tree, apps_v1.Deployment)


def diagnose(*pods, owner=None, node_ready="True", annotations=(), events=(), cron_jobs=()):
    owner = owner or deployment()
    node = {
        "metadata": {"name": "n1", "annotations": dict(annotations)},
        "status": {"conditions": [{"type": "Ready", "status": node_ready}]},
    }
    warnings = [
        core_v1.Event(involved_object=core_v1.ObjectReference(), reason=reason, message=text)
        for reason, text in events
    ]
    seen = ObservedWorkload(
        key=WorkloadKey("shop", type(owner).__name__, "web"),
        owner=owner,
        pods=msgspec.convert(pods, list[core_v1.Pod]),
        nodes=ObjectCache([msgspec.convert(node, core_v1.Node)]),
        claims=ObjectCache(),
        volumes=ObjectCache(),
        cron_jobs=ObjectCache(msgspec.convert(cron_jobs, list[batch_v1.CronJob])),
        warnings=lambda _uid: warnings,
        now=NOW,
    )
    return plan_problem(seen)


CLAIM = [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]


@pytest.mark.parametrize(
    ("tree", "expected"),
    [
        (pod(ready=True), None),
        (pod(state=waiting("ContainerCreating")), None),
        (pod(state=waiting("ContainerCreating"), ago=301), "PodNotReady"),
        (pod(state=waiting("ImagePullBackOff")), "ImagePullFailed"),
        (pod(state=waiting("ContainerCreating", 'volume "v": secret "tls" not found')), "SecretMissing"),
        (pod(state=waiting("CreateContainerConfigError", 'configmap "a" not found')), "ConfigMapMissing"),
        (pod(state=waiting("CrashLoopBackOff"), lastState=exited()), "CrashLoopBackOff"),
        (pod(state=waiting("CrashLoopBackOff"), lastState=exited("OOMKilled")), "NodeOutOfMemory"),
        (pod(state=waiting("CrashLoopBackOff"), lastState=exited("OOMKilled"), limit="8Mi"), "OOMKilled"),
        (pod(state=waiting("CrashLoopBackOff"), lastState=exited("Completed", code=0)), "ContainerCompletes"),
        (pod(state=waiting("ErrImageNeverPull")), "ImageNotImported"),
        (pod(state=waiting("InvalidImageName")), "InvalidImageName"),
        (pod(ready=True, restartCount=5, lastState=exited()), "CrashLoopBackOff"),
        (pod(ready=True, restartCount=5, lastState=exited(ago=600)), None),
        # A container that was lost in a power cut has no exit time.
        (pod(restartCount=5, state=exited(ago=None)), None),
        (pod(name="$(reboot)", state=waiting("CrashLoopBackOff")), None),
        (unschedulable("1 Insufficient cpu."), "InsufficientCPU"),
        (unschedulable("1 node(s) failed a plugin of another package."), "Unschedulable"),
        (unschedulable('persistentvolumeclaim "data" not found', volumes=CLAIM), "ClaimMissing"),
    ],
)
def test_dashboard_derives_the_type_of_a_workload_problem_from_the_pod_status(tree, expected):
    problem = diagnose(tree)
    assert (problem and problem.reason) == expected


@pytest.mark.parametrize(
    ("reason", "message", "expected"),
    [
        ("ErrImagePull", "reading manifest 1 in docker.io/library/web: manifest unknown", "ImageNotFound"),
        ("ErrImagePull", "requested access to the resource is denied", "ImageAccessDenied"),
        ("ErrImagePull", "HTTP 429: You have reached your pull rate limit.", "RegistryRateLimited"),
        ("ErrImagePull", "x509: certificate signed by unknown authority", "RegistryUntrusted"),
        ("ErrImagePull", "registry-1.docker.io: Temporary failure in name resolution", "RegistryUnreachable"),
        ("ErrImagePull", 'no image found in image index for architecture "arm"', "ImageWrongArchitecture"),
        ("ErrImagePull", "pulls of over 10 MB are deferred: the node has spent", "ImagePullDeferred"),
        ("ErrImagePull", "write /var/tmp/1: no space left on device", "ImageDiskFull"),
        ("CreateContainerConfigError", "couldn't find key token in Secret shop/api", "KeyMissing"),
        ("CreateContainerConfigError", "container has runAsNonRoot and image will run as root", "RunsAsRoot"),
        ("CreateContainerError", "device camera0 is not connected; waiting for it", "DeviceDisconnected"),
        ("RunContainerError", "crun: executable file `/missing` not found in $PATH", "CommandNotFound"),
        ("RunContainerError", "something else", "StartFailed"),
    ],
)
def test_message_of_a_waiting_container_selects_the_remedy(reason, message, expected):
    assert diagnose(pod(state=waiting(reason, message))).reason == expected


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("failed quota: small: must specify limits.cpu", "QuotaRequiresResources"),
        ("maximum memory usage per Container is 1Gi, but limit is 2Gi", "LimitRangeViolated"),
        ('violates PodSecurity "baseline:latest": host namespaces', "PodSecurityViolated"),
        ("error looking up service account shop/api", "ServiceAccountMissing"),
        ('failed calling webhook "a.example.com"', "WebhookUnavailable"),
        ('admission webhook "a.example.com" denied the request', "PolicyDenied"),
        ("no PriorityClass with name high was found", "FailedCreate"),
    ],
)
def test_rejection_by_the_api_server_selects_the_remedy(message, expected):
    refusal = {"type": "ReplicaFailure", "status": "True", "message": message}
    assert diagnose(owner=deployment(refusal)).reason == expected


def test_remedy_for_a_missing_image_names_the_command_that_changes_the_image():
    problem = diagnose(pod(state=waiting("ErrImagePull", "manifest unknown")))
    assert "kubectl set image deployment/NAME CONTAINER=IMAGE" in problem.remedy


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
    assert diagnose(pod(state=blocked, ago=40), events=events).reason == "VolumeMountFailed"
    assert diagnose(pod(state=blocked, ago=10), events=events) is None
    assert diagnose(pod(state=waiting("ContainerCreating"), ago=40), events=events) is None


def test_failing_readiness_probe_is_reported_only_after_a_startup_grace_period():
    events = [("Unhealthy", "Readiness probe failed: 404\x1b[2J")]
    assert diagnose(pod(ago=10), events=events) is None
    problem = diagnose(pod(ago=40), events=events)
    assert (problem.reason, problem.message) == ("ProbeFailed", "Readiness probe failed: 404 [2J")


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


def test_dashboard_derives_quota_and_stalled_rollout_problems_from_deployment_conditions():
    quota = {"type": "ReplicaFailure", "status": "True", "message": "exceeded quota: small"}
    stall = {"type": "Progressing", "status": "False", "reason": "ProgressDeadlineExceeded"}
    assert diagnose(owner=deployment()) is None
    assert diagnose(owner=deployment(quota, stall)).reason == "QuotaExceeded"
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
    metered = {"edgekube.io/connection": "metered"}
    await fleet.add("n1", annotations=metered, ready="Unknown")
    await add_pod(fleet.client)
    code, output = await status("Affects: Pod default/web-1")
    assert code == 0 and "Everything is all right" not in output
    assert "INFO ExpectedOffline: Node n1 is offline as expected (since " in output

    for name in ("n2", "n3"):
        await fleet.add(name, annotations=metered, ready="Unknown")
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
