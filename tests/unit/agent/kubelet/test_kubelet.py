"""Test complete pod lifecycles in the kubelet, with in-memory fakes and virtual time."""

import asyncio
import base64
import json
import shutil

import msgspec
import pytest

from edgekube.agent.kubelet.pod.executor import ContainerCreator, ContainerRunner
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import ContainerRuntimeError, InvalidContainerSpec, StartInterrupted
from edgekube.host.runtime.image_archive import write_archive

pytestmark = pytest.mark.looptime


def condition(status, kind):
    return next(c for c in status.conditions if c.type == kind)


def set_config_map(harness, name, **data):
    tree = {
        "metadata": {"name": name, "namespace": "default", "resourceVersion": str(next(harness.versions))},
        "data": data,
    }
    harness.cache.config_maps.set(msgspec.convert(tree, core_v1.ConfigMap))


async def run_pod(harness, pod):
    harness.put(pod)
    uid = pod.metadata.uid
    await harness.until(
        lambda: uid in harness.reporter.statuses and harness.reporter.last(uid).phase == "Running"
    )


async def test_running_pod_reports_status_and_events(harness, pod_factory):
    harness.start()
    await run_pod(harness, pod_factory())
    status = harness.reporter.last()
    assert status.pod_ip == "127.8.0.2"
    assert status.host_ip == "127.0.0.1"
    assert [c.type for c in status.conditions if c.status == "True"] == [
        "PodReadyToStartContainers",
        "Initialized",
        "Ready",
        "ContainersReady",
    ]
    assert status.container_statuses[0].state.running is not None
    assert status.container_statuses[0].container_id.startswith("podman://")
    assert (status.container_statuses[0].ready, status.container_statuses[0].started) == (True, True)
    assert status.qos_class == "BestEffort"
    assert {each.observed_generation for each in (status, *status.conditions)} == {1}
    assert status.container_statuses[0].resources is not None
    assert harness.reporter.reasons("v1/pods") == ["Pulling", "Pulled", "Created", "Started"]
    assert [e for e in harness.reporter.events if e.path == "v1/pods"][
        -1
    ].field_path == "spec.containers{main}"


async def test_running_pod_sends_no_further_status_updates(harness, pod_factory):
    harness.start()
    await run_pod(harness, pod_factory())
    before = len(harness.reporter.statuses["uid-web"])
    await asyncio.sleep(3600)
    assert len(harness.reporter.statuses["uid-web"]) == before
    assert len(harness.machine.containers) == 1


async def test_init_containers_run_in_order_before_app_containers(harness, pod_factory):
    init = [{"name": f"init-{i}", "image": "fake/x", "command": ["sh", "-c", "sleep 5"]} for i in (1, 2)]
    harness.start()
    harness.put(pod_factory({"initContainers": init}))
    await harness.until(lambda: harness.containers(name="init-2"))
    assert harness.containers(name="main") == []
    pending = harness.reporter.last()
    assert pending.phase == "Pending"
    assert condition(pending, "Initialized").reason == "ContainersNotInitialized"
    assert pending.container_statuses[0].state.waiting.reason == "PodInitializing"
    await harness.until(lambda: harness.reporter.last().phase == "Running")
    assert [s.state.terminated.reason for s in harness.reporter.last().init_container_statuses] == [
        "Completed"
    ] * 2


async def test_failed_init_container_fails_pod_with_restart_policy_never(harness, pod_factory):
    init = [{"name": "init", "image": "fake/exit:3"}]
    harness.start()
    harness.put(pod_factory({"restartPolicy": "Never", "initContainers": init}))
    await harness.until(
        lambda: "uid-web" in harness.reporter.statuses and harness.reporter.last().phase == "Failed"
    )
    assert harness.containers(name="main") == []
    assert harness.reporter.last().init_container_statuses[0].state.terminated.exit_code == 3


async def test_sidecar_runs_until_app_container_exits(harness, pod_factory):
    spec = {
        "restartPolicy": "Never",
        "initContainers": [{"name": "side", "restartPolicy": "Always"}],
        "containers": [{"name": "main", "command": ["sh", "-c", "sleep 5"]}],
    }
    harness.start()
    await run_pod(harness, pod_factory(spec))
    assert harness.containers(name="side")[0].phase.value == "running"
    await harness.until(lambda: harness.reporter.last().phase == "Succeeded")
    assert harness.containers(name="side")[0].phase.value == "exited"


@pytest.mark.parametrize(
    ("policy", "image", "phase"),
    [
        ("Never", "fake/exit:0", "Succeeded"),
        ("Never", "fake/exit:1", "Failed"),
        ("OnFailure", "fake/exit:0", "Succeeded"),
    ],
)
async def test_finished_pod_keeps_terminal_phase_and_releases_network(
    harness, pod_factory, policy, image, phase
):
    harness.start()
    harness.put(pod_factory({"restartPolicy": policy, "containers": [{"name": "main", "image": image}]}))
    await harness.until(
        lambda: "uid-web" in harness.reporter.statuses and harness.reporter.last().phase == phase
    )
    await asyncio.sleep(700)
    assert harness.reporter.last().phase == phase
    assert len(harness.containers()) == 1
    assert await harness.network.list() == []
    assert condition(harness.reporter.last(), "Ready").status == "False"


async def test_crash_loop_backoff_doubles_up_to_five_minutes(harness, pod_factory):
    harness.start()
    harness.put(pod_factory({"containers": [{"name": "main", "image": "fake/exit:1"}]}))
    await asyncio.sleep(900)
    delays = {}
    for event in (event for event in harness.reporter.events if event.path == "v1/pods"):
        assert event.reason in {"Pulling", "Pulled", "Created", "Started", "BackOff"}
    for status in harness.reporter.statuses["uid-web"]:
        state = status.container_statuses[0].state
        if state.waiting and state.waiting.reason == "CrashLoopBackOff":
            delays.setdefault(status.container_statuses[0].restart_count, state.waiting.message.split()[1])
    assert delays == {1: "10s", 2: "20s", 3: "40s", 4: "1m20s", 5: "2m40s", 6: "5m0s", 7: "5m0s"}
    last = harness.reporter.last().container_statuses[0]
    assert last.last_state.terminated.exit_code == 1
    assert last.last_state.terminated.reason == "Error"
    assert len(harness.containers()) == 2


async def test_image_change_resets_crash_loop_backoff(harness, pod_factory):
    harness.start()
    harness.put(pod_factory({"containers": [{"name": "main", "image": "fake/exit:1"}]}))
    await asyncio.sleep(400)
    harness.put(pod_factory({"containers": [{"name": "main", "image": "fake/exit:2"}]}))
    await asyncio.sleep(5)
    status = harness.reporter.last().container_statuses[0]
    assert status.last_state.terminated.exit_code == 2
    assert status.state.waiting.message.startswith("back-off 10s")


async def test_container_that_runs_over_ten_minutes_restarts_without_backoff(harness, pod_factory):
    harness.start()
    harness.put(pod_factory({"containers": [{"name": "main", "command": ["sh", "-c", "sleep 601; exit 1"]}]}))
    await asyncio.sleep(4 * 602)
    assert harness.reporter.last().container_statuses[0].restart_count >= 3
    assert "BackOff" not in harness.reporter.reasons()


async def test_oom_killed_container_reports_reason_oomkilled(harness, pod_factory):
    harness.start()
    await run_pod(harness, pod_factory({"restartPolicy": "Never"}))
    harness.machine.oom_kill(harness.containers()[0].id)
    await harness.until(lambda: harness.reporter.last().phase == "Failed")
    assert harness.reporter.last().container_statuses[0].state.terminated.reason == "OOMKilled"


async def test_failed_image_pull_is_retried_with_backoff(harness, pod_factory):
    harness.start()
    harness.put(pod_factory({"containers": [{"name": "main", "image": "127.0.0.1:1/x"}]}))
    await asyncio.sleep(5)
    reasons = [s.container_statuses[0].state.waiting.reason for s in harness.reporter.statuses["uid-web"]]
    assert list(dict.fromkeys(reasons)) == ["ContainerCreating", "ErrImagePull", "ImagePullBackOff"]
    await asyncio.sleep(600)
    assert 5 <= len(harness.machine.pulls) <= 7
    del harness.machine.pull_errors["127.0.0.1:1"]
    await harness.until(lambda: harness.reporter.last().phase == "Running", seconds=301)


@pytest.mark.parametrize("policy", ["IfNotPresent", "Never"])
async def test_newly_added_image_archive_is_used_without_pull(harness, pod_factory, policy):
    harness.start()
    await asyncio.sleep(1)
    folder = harness.config().images_dir
    folder.mkdir(parents=True, exist_ok=True)
    write_archive(folder / "late.tar", "localhost/late:1")
    harness.put(
        pod_factory(
            {"containers": [{"name": "main", "image": "localhost/late:1", "imagePullPolicy": policy}]}
        )
    )
    await harness.until(
        lambda: "uid-web" in harness.reporter.statuses and harness.reporter.last().phase == "Running",
        seconds=5,
    )
    assert harness.machine.pulls == []


async def test_image_loaded_for_one_pod_ends_pull_backoff_of_other_pods(harness, pod_factory):
    harness.start()
    spec = {"containers": [{"name": "main", "image": "127.0.0.1:1/late:1"}]}
    harness.put(pod_factory(spec))
    await harness.until(lambda: len(harness.machine.pulls) >= 5, seconds=600)
    folder = harness.config().images_dir
    folder.mkdir(parents=True, exist_ok=True)
    write_archive(folder / "late.tar", "127.0.0.1:1/late:1")
    harness.put(pod_factory(spec, name="second", uid="uid-second"))
    await harness.until(lambda: harness.reporter.last().phase == "Running", seconds=5)


async def test_invalid_image_archive_is_retried_after_file_changes(harness, pod_factory, caplog):
    folder = harness.config().images_dir
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "late.tar").write_bytes(b"README")
    harness.start()
    spec = {"containers": [{"name": "main", "image": "localhost/late:1", "imagePullPolicy": "Never"}]}
    harness.put(pod_factory(spec))
    await asyncio.sleep(600)
    records = [record for record in caplog.records if "late.tar" in record.getMessage()]
    assert len(records) == 1
    write_archive(folder / "late.tar", "localhost/late:1")
    harness.machine.fail("load", ContainerRuntimeError("no space left on device"))
    await harness.until(lambda: harness.reporter.last().phase == "Running", seconds=60)


async def test_pull_policy_never_reports_missing_image_without_pulling(harness, pod_factory):
    harness.start()
    harness.put(
        pod_factory({"containers": [{"name": "main", "image": "fake/x", "imagePullPolicy": "Never"}]})
    )
    await asyncio.sleep(1)
    assert harness.reporter.last().container_statuses[0].state.waiting.reason == "ErrImageNeverPull"
    assert harness.machine.pulls == []


async def test_container_starts_once_missing_env_config_map_appears(harness, pod_factory):
    env = [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "a"}}}]
    harness.start()
    harness.put(pod_factory({"containers": [{"name": "main", "env": env}]}))
    await asyncio.sleep(1)
    waiting = harness.reporter.last().container_statuses[0].state.waiting
    assert (waiting.reason, waiting.message) == (
        "CreateContainerConfigError",
        'configmap "settings" not found',
    )
    set_config_map(harness, "settings", a="1")
    await harness.until(lambda: harness.reporter.last().phase == "Running", seconds=1)
    (container,) = harness.machine.containers.values()
    assert container.spec.env["A"] == "1"


async def test_config_map_volume_waits_for_its_source_and_follows_updates(harness, pod_factory):
    spec = {
        "volumes": [{"name": "v", "configMap": {"name": "settings"}}],
        "containers": [{"name": "main", "volumeMounts": [{"name": "v", "mountPath": "/etc/v"}]}],
    }
    harness.start()
    harness.put(pod_factory(spec))
    await asyncio.sleep(1)
    assert "FailedMount" in harness.reporter.reasons()
    assert harness.reporter.last().container_statuses[0].state.waiting.reason == "ContainerCreating"
    set_config_map(harness, "settings", a="1")
    await harness.until(lambda: harness.reporter.last().phase == "Running", seconds=1)
    path = harness.folder / "pods/default_web_uid-web/.volumes/v/a"
    assert path.read_text() == "1"
    set_config_map(harness, "settings", a="2")
    await harness.until(lambda: path.read_text() == "2", seconds=1)
    assert len(harness.machine.containers) == 1


async def test_container_create_error_is_reported_and_retried(harness, pod_factory):
    harness.machine.fail("create", InvalidContainerSpec("no such device"))
    harness.start()
    harness.put(pod_factory())
    await asyncio.sleep(1)
    waiting = harness.reporter.last().container_statuses[0].state.waiting
    assert (waiting.reason, waiting.message) == ("CreateContainerError", "no such device")
    await harness.until(lambda: harness.reporter.last().phase == "Running", seconds=12)


async def test_start_error_stays_the_last_state_during_the_next_run(harness, pod_factory):
    harness.machine.fail("start", ContainerRuntimeError("executable not found"))
    harness.start()
    harness.put(pod_factory())
    await asyncio.sleep(30)
    status = harness.reporter.last().container_statuses[0]
    ended = status.last_state.terminated
    assert status.ready
    assert (ended.reason, ended.exit_code, ended.message) == ("StartError", 128, "executable not found")


async def test_container_start_errors_cause_crash_loop_backoff(harness, pod_factory):
    for _ in range(2):
        harness.machine.fail("start", ContainerRuntimeError("executable not found"))
    harness.start()
    harness.put(pod_factory())
    await asyncio.sleep(1)
    status = harness.reporter.last().container_statuses[0]
    assert (status.state.waiting.reason, status.state.waiting.message) == (
        "RunContainerError",
        "executable not found",
    )
    await asyncio.sleep(4)
    status = harness.reporter.last().container_statuses[0]
    assert status.state.waiting.reason == "CrashLoopBackOff"
    assert status.last_state.terminated.reason == "StartError"
    await harness.until(
        lambda: (
            harness.reporter.last().phase == "Running" and harness.reporter.last().container_statuses[0].ready
        )
    )


async def test_interrupted_container_start_does_not_count_as_restart(harness, pod_factory):
    harness.machine.fail("start", StartInterrupted("container already exists"))
    harness.start()
    await run_pod(harness, pod_factory({"restartPolicy": "Never"}))
    assert harness.reporter.last().container_statuses[0].restart_count == 0
    assert [i.name.rpartition("_")[2] for i in harness.containers()] == ["0"]


async def test_start_error_fails_pod_with_restart_policy_never(harness, pod_factory):
    harness.machine.fail("start", ContainerRuntimeError("executable not found"))
    harness.start()
    harness.put(pod_factory({"restartPolicy": "Never"}))
    await harness.until(
        lambda: "uid-web" in harness.reporter.statuses and harness.reporter.last().phase == "Failed"
    )
    assert harness.reporter.last().container_statuses[0].state.terminated.exit_code == 128


async def test_pod_deletion_removes_containers_network_and_files(harness, pod_factory):
    pod = pod_factory({"volumes": [{"name": "v", "emptyDir": {}}]})
    harness.start()
    await run_pod(harness, pod)
    assert (harness.folder / "pods/default_web_uid-web/.volumes/v").is_dir()
    harness.delete(pod)
    await harness.until(lambda: harness.reporter.gone == ["uid-web"])
    assert harness.machine.containers == {}
    assert await harness.network.list() == []
    assert list((harness.folder / "pods").iterdir()) == []
    assert harness.reporter.last().phase == "Succeeded"
    assert "Killing" in harness.reporter.reasons()
    # The pod is not started again, although it is still in the cache.
    await asyncio.sleep(100)
    assert harness.machine.containers == {}
    harness.cache.pods.delete(Key("default", "web"))
    harness.put(pod_factory(uid="uid-2"))
    await harness.until(
        lambda: "uid-2" in harness.reporter.statuses and harness.reporter.last("uid-2").phase == "Running"
    )


async def test_pod_with_maximum_name_length_runs_and_is_cleaned_up(harness, pod_factory):
    uid = "0b96b5b4-98f0-4c0c-a5f2-b5e0aba2a9e6"
    pod = pod_factory({"volumes": [{"name": "v", "emptyDir": {}}]}, name="a" * 253, uid=uid)
    harness.start()
    await run_pod(harness, pod)
    harness.delete(pod)
    await harness.until(lambda: harness.reporter.gone == [uid])
    assert list((harness.folder / "pods").iterdir()) == []


async def test_container_ignoring_sigterm_is_killed_after_grace_period(harness, pod_factory):
    pod = pod_factory({"containers": [{"name": "main", "image": "fake/stubborn"}]})
    harness.start()
    await run_pod(harness, pod)
    harness.delete(pod, grace=20)
    started_at = harness.now()
    await harness.until(lambda: harness.reporter.gone)
    assert 20 <= harness.now() - started_at < 21
    killed = [s.container_statuses[0].state.terminated for s in harness.reporter.statuses["uid-web"]][-1]
    assert killed.exit_code == 137
    assert harness.reporter.last().phase == "Failed"


async def test_second_deletion_with_shorter_grace_period_stops_pod_sooner(harness, pod_factory):
    pod = pod_factory({"containers": [{"name": "main", "image": "fake/stubborn"}]})
    harness.start()
    await run_pod(harness, pod)
    started_at = harness.now()
    harness.delete(pod, grace=300)
    await asyncio.sleep(1)
    harness.delete(pod, grace=0)
    await harness.until(lambda: harness.reporter.gone)
    assert harness.now() - started_at < 5


async def test_containers_of_deleted_pod_stop_concurrently(harness, pod_factory):
    pod = pod_factory({"containers": [{"name": n, "image": "fake/stubborn"} for n in ("a", "b", "c")]})
    harness.start()
    await run_pod(harness, pod)
    started_at = harness.now()
    harness.delete(pod, grace=10)
    await harness.until(lambda: harness.reporter.gone)
    assert harness.now() - started_at < 11


async def test_pre_stop_hook_time_counts_toward_grace_period(harness, pod_factory):
    container = {
        "name": "main",
        "image": "fake/stubborn",
        "lifecycle": {"preStop": {"sleep": {"seconds": 6}}},
    }
    pod = pod_factory({"containers": [container]})
    harness.start()
    await run_pod(harness, pod)
    started_at = harness.now()
    harness.delete(pod, grace=10)
    await harness.until(lambda: harness.reporter.gone)
    assert 10 <= harness.now() - started_at < 11


async def test_failed_post_start_hook_restarts_container(harness, pod_factory):
    hook = {"postStart": {"exec": {"command": ["sh", "-c", "exit 4"]}}}
    harness.start()
    harness.put(pod_factory({"containers": [{"name": "main", "lifecycle": hook}]}))
    await harness.until(lambda: "FailedPostStartHook" in harness.reporter.reasons())
    await harness.until(lambda: harness.reporter.last().container_statuses[0].restart_count == 1)


async def test_pod_deletion_does_not_wait_for_image_pull(harness, pod_factory):
    pod = pod_factory()
    hanging = asyncio.Event()

    class SlowImages:
        def __init__(self, images):
            self.images = images

        def __getattr__(self, name):
            return getattr(self.images, name)

        async def pull(self, image, credentials=None, **_):
            hanging.set()
            await asyncio.Event().wait()

    def wrap(runtime):
        runtime.images = SlowImages(runtime.images)
        return runtime

    harness.runtime_wrapper = wrap
    harness.start()
    harness.put(pod)
    await hanging.wait()
    harness.delete(pod)
    await harness.until(lambda: harness.reporter.gone, seconds=2)


async def test_force_deleted_pod_is_killed_and_cleaned_up(harness, pod_factory):
    harness.start()
    await run_pod(harness, pod_factory())
    harness.cache.pods.delete(Key("default", "web"))
    await harness.until(lambda: not harness.machine.containers)
    await harness.until(lambda: not list((harness.folder / "pods").iterdir()))


async def test_pod_briefly_missing_from_the_agent_pod_cache_is_not_restarted(harness, pod_factory):
    harness.start()
    await run_pod(harness, pod_factory())
    pod = harness.cache.pods.get(Key("default", "web"))
    harness.cache.pods.delete(Key("default", "web"))
    harness.cache.pods.set(pod)
    await asyncio.sleep(100)
    assert harness.reporter.last().phase == "Running"
    assert harness.reporter.last().container_statuses[0].restart_count == 0


async def test_orphaned_containers_are_removed_only_after_pod_cache_syncs(harness, pod_factory):
    harness.start()
    await run_pod(harness, pod_factory())
    await harness.stop()
    harness.cache.pods.delete(Key("default", "web"))
    harness.cache.pods.synced.clear()
    harness.start()
    await asyncio.sleep(300)
    assert len(harness.machine.containers) == 1
    harness.cache.pods.synced.set()
    await harness.until(lambda: not harness.machine.containers)
    await harness.until(lambda: not list((harness.folder / "pods").iterdir()))
    assert await harness.network.list() == []


async def test_agent_restart_leaves_running_containers_unchanged(harness, pod_factory):
    harness.start()
    await run_pod(harness, pod_factory())
    before = harness.containers()
    reported = harness.reporter.last()
    await harness.stop()
    harness.reporter.statuses.clear()
    await asyncio.sleep(100)
    harness.start()
    await asyncio.sleep(120)
    assert harness.containers() == before
    assert harness.reporter.statuses == {"uid-web": [reported]}, (
        "the status must be sent again once, because it may have been lost"
    )


async def test_finished_pod_is_not_rerun_after_agent_restart(harness, pod_factory):
    harness.start()
    harness.put(
        pod_factory({"restartPolicy": "Never", "containers": [{"name": "main", "image": "fake/exit:0"}]})
    )
    await harness.until(lambda: harness.reporter.statuses and harness.reporter.last().phase == "Succeeded")
    reported = harness.reporter.last()
    await harness.stop()
    for container in tuple(harness.machine.containers):
        del harness.machine.containers[container]
    harness.start()
    await asyncio.sleep(100)
    assert harness.machine.containers == {}
    assert harness.reporter.last() == reported


async def test_terminal_pod_that_the_node_has_never_seen_is_neither_started_nor_reported(
    harness, pod_factory
):
    pod = msgspec.structs.replace(pod_factory(), status=core_v1.PodStatus(phase="Failed"))
    harness.start()
    harness.put(pod)
    await asyncio.sleep(10)
    harness.delete(pod)
    await harness.until(lambda: harness.reporter.gone)
    assert harness.reporter.statuses == {}
    assert harness.machine.containers == {}


async def test_pod_is_ready_only_when_readiness_gates_are_true(harness, pod_factory):
    pod = pod_factory({"readinessGates": [{"conditionType": "example.com/lb"}]})
    harness.start()
    await run_pod(harness, pod)
    assert condition(harness.reporter.last(), "Ready").reason == "ReadinessGatesNotReady"
    gate = core_v1.PodCondition(type="example.com/lb", status="True")
    harness.put(msgspec.structs.replace(pod, status=core_v1.PodStatus(conditions=(gate,))))
    await harness.until(lambda: condition(harness.reporter.last(), "Ready").status == "True")
    assert "example.com/lb" not in [c.type for c in harness.reporter.last().conditions]


async def test_container_that_exited_while_agent_was_stopped_is_restarted(harness, pod_factory):
    harness.start()
    await run_pod(harness, pod_factory())
    await harness.stop()
    harness.machine.end(harness.containers()[0].id, 1)
    await asyncio.sleep(1)
    harness.start()
    await harness.until(lambda: harness.reporter.last().container_statuses[0].restart_count == 1)
    assert harness.reporter.last().container_statuses[0].last_state.terminated.exit_code == 1


async def test_periodic_relist_detects_container_exit_when_event_is_lost(harness, pod_factory):
    async def silence():
        await asyncio.Event().wait()
        yield

    def wrap(runtime):
        runtime.containers.events = silence
        return runtime

    harness.runtime_wrapper = wrap
    harness.start()
    await run_pod(harness, pod_factory())
    harness.machine.end(harness.containers()[0].id, 1)
    await harness.until(lambda: harness.reporter.last().container_statuses[0].restart_count == 1, seconds=70)


async def test_pending_pod_starts_after_runtime_outage_ends(harness, pod_factory):
    harness.start()
    await run_pod(harness, pod_factory())
    harness.machine.down = True
    harness.put(pod_factory(name="other", uid="uid-other"))
    await asyncio.sleep(60)
    assert len(harness.machine.containers) == 1
    harness.machine.down = False
    await harness.until(
        lambda: (
            "uid-other" in harness.reporter.statuses and harness.reporter.last("uid-other").phase == "Running"
        ),
        70,
    )
    assert harness.reporter.last().container_statuses[0].restart_count == 0


async def test_pod_fails_when_active_deadline_is_exceeded(harness, pod_factory):
    harness.start()
    await run_pod(harness, pod_factory({"activeDeadlineSeconds": 100}))
    await harness.until(lambda: harness.reporter.last().phase == "Failed", seconds=110)
    assert harness.reporter.last().reason == "DeadlineExceeded"
    assert harness.reporter.last().container_statuses[0].state.terminated is not None


async def test_forward_clock_jump_does_not_trigger_active_deadline(harness, pod_factory):
    """A board boots with yesterday's date, and NTP then corrects the clock."""
    harness.start()
    await run_pod(harness, pod_factory({"activeDeadlineSeconds": 100}))
    harness.ahead += 86400
    harness.put(pod_factory({"activeDeadlineSeconds": 100}, labels={"looked": "again"}))
    await asyncio.sleep(90)
    assert harness.reporter.last().phase == "Running"
    await harness.until(lambda: harness.reporter.last().phase == "Failed", seconds=20)


async def test_backward_clock_jump_does_not_delay_container_restart(harness, pod_factory):
    harness.start()
    harness.put(pod_factory({"containers": [{"name": "main", "image": "fake/exit:1"}]}))
    await asyncio.sleep(20)
    before = harness.reporter.last().container_statuses[0].restart_count
    harness.ahead -= 86400
    await harness.until(
        lambda: harness.reporter.last().container_statuses[0].restart_count > before, seconds=60
    )


async def test_image_change_restarts_container(harness, pod_factory):
    harness.start()
    await run_pod(harness, pod_factory())
    harness.put(pod_factory({"containers": [{"name": "main", "image": "fake/sleep:2"}]}))
    await harness.until(lambda: harness.reporter.last().container_statuses[0].restart_count == 1)
    assert harness.containers()[-1].image == "fake/sleep:2"


async def test_host_network_pod_starts_before_pod_network_is_ready(harness, pod_factory):
    opened = asyncio.Event()

    harness.start()
    await harness.stop()

    async def wait_open():
        await opened.wait()
        return harness.network

    harness.start()
    harness.assembly._open_network = wait_open
    harness.put(pod_factory())
    harness.put(pod_factory({"hostNetwork": True}, name="host", uid="uid-host"))
    await harness.until(
        lambda: (
            "uid-host" in harness.reporter.statuses and harness.reporter.last("uid-host").phase == "Running"
        )
    )
    assert harness.reporter.last("uid-host").pod_ip == "127.0.0.1"
    assert harness.reporter.last().phase == "Pending"
    await harness.until(lambda: harness.reporter.nodes)
    ready = {c.type: c for c in harness.reporter.nodes[-1].status.conditions}["Ready"]
    assert (ready.status, ready.reason) == ("False", "KubeletNotReady")
    opened.set()
    await harness.until(lambda: harness.reporter.last().phase == "Running")
    ready = {c.type: c for c in harness.reporter.nodes[-1].status.conditions}["Ready"]
    assert (ready.status, ready.reason) == ("True", "KubeletReady")


async def test_termination_message_comes_from_file_or_log_fallback(harness, pod_factory):
    containers = [
        {"name": "file", "command": ["sh", "-c", "sleep 1"]},
        {
            "name": "log",
            "command": ["sh", "-c", "echo went wrong; exit 1"],
            "terminationMessagePolicy": "FallbackToLogsOnError",
        },
    ]
    harness.start()
    await run_pod(harness, pod_factory({"restartPolicy": "Never", "containers": containers}))
    (harness.folder / "pods/default_web_uid-web/.termination/file.0").write_text("bye")
    await harness.until(lambda: harness.reporter.last().phase == "Failed")
    assert [s.state.terminated.message for s in harness.reporter.last().container_statuses] == [
        "bye",
        "went wrong\n",
    ]


async def test_service_account_token_is_rotated_at_80_percent_of_lifetime(harness, pod_factory):
    source = {"serviceAccountToken": {"path": "token", "expirationSeconds": 3600}}
    spec = {
        "serviceAccountName": "robot",
        "volumes": [{"name": "v", "projected": {"sources": [source]}}],
        "containers": [{"name": "main", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
    }
    harness.start()
    await run_pod(harness, pod_factory(spec))
    path = harness.folder / "pods/default_web_uid-web/.volumes/v/token"
    assert path.read_text() == "token-1"
    assert harness.reporter.tokens == [(Key("default", "robot"), "", 3600)]
    await asyncio.sleep(2870)
    assert path.read_text() == "token-1"
    await asyncio.sleep(20)
    assert path.read_text() == "token-2"


async def test_offline_node_restarts_pods_with_placeholder_tokens_and_keeps_new_pods_pending(
    harness, pod_factory
):
    source = {"serviceAccountToken": {"path": "token"}}
    spec = {
        "volumes": [{"name": "v", "projected": {"sources": [source]}}],
        "containers": [{"name": "main", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
    }
    harness.start()
    await run_pod(harness, pod_factory(spec))
    await harness.stop()
    harness.machine.power_off()
    shutil.rmtree(harness.folder / "pods/default_web_uid-web/.volumes")
    harness.reporter.offline = True
    harness.start()
    harness.put(pod_factory(spec, name="new", uid="uid-new"))
    await harness.until(lambda: harness.reporter.last().container_statuses[0].restart_count == 1)
    await asyncio.sleep(30)
    assert harness.reporter.last().phase == "Running"
    assert harness.reporter.last("uid-new").phase == "Pending"
    token_file = harness.folder / "pods/default_web_uid-web/.volumes/v/token"
    assert token_file.read_text() == "no-token-while-the-node-is-offline"
    harness.reporter.offline = False
    await harness.until(lambda: harness.reporter.last("uid-new").phase == "Running", seconds=200)
    await asyncio.sleep(20)
    assert token_file.read_text().startswith("token-")


@pytest.mark.parametrize("is_online_before_start", [True, False])
async def test_placeholder_token_is_replaced_as_soon_as_the_server_responds(
    harness, pod_factory, monkeypatch, is_online_before_start
):
    spec = {
        "volumes": [{"name": "v", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}}],
        "containers": [{"name": "main", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
    }
    volumes = harness.folder / "pods/default_web_uid-web/.volumes"
    harness.start()
    await run_pod(harness, pod_factory(spec))
    await harness.stop()
    harness.machine.power_off()
    shutil.rmtree(volumes)
    create = ContainerCreator.create
    run = ContainerRunner.run
    at_start = []

    async def connect_and_create(*args):
        harness.reporter.offline = not is_online_before_start
        return await create(*args)

    async def read_and_run(*args):
        at_start.append((volumes / "v/token").read_text())
        return await run(*args)

    monkeypatch.setattr(ContainerCreator, "create", connect_and_create)
    monkeypatch.setattr(ContainerRunner, "run", read_and_run)
    harness.reporter.offline = True
    harness.start()
    await harness.until(lambda: at_start)
    assert at_start[0].startswith("token-") is is_online_before_start
    harness.reporter.offline = False
    harness.kubelet.workers["uid-web"].retry_tokens()
    await harness.until(lambda: (volumes / "v/token").read_text().startswith("token-"), seconds=2)


async def test_init_containers_run_again_after_reboot(harness, pod_factory):
    inits = [{"name": "first", "image": "fake/exit:0"}, {"name": "side", "restartPolicy": "Always"}]
    harness.start()
    await run_pod(harness, pod_factory({"initContainers": inits, "containers": [{"name": "main"}]}))
    await harness.stop()
    harness.machine.power_off()
    harness.board.set_facts(boot_id="boot-2")
    harness.start()
    await harness.until(lambda: harness.reporter.last().container_statuses[0].restart_count == 1)
    await harness.until(lambda: harness.reporter.last().container_statuses[0].ready)
    assert [status.restart_count for status in harness.reporter.last().init_container_statuses] == [1, 1]


async def test_image_pull_secret_credentials_are_passed_to_runtime(harness, pod_factory):
    seen = []
    auth = {"auths": {"registry.lan:5000": {"auth": base64.b64encode(b"me:pw").decode()}}}
    data = {".dockerconfigjson": base64.b64encode(json.dumps(auth).encode()).decode()}
    secret = {"metadata": {"name": "login", "namespace": "default"}, "data": data}
    harness.cache.secrets.set(msgspec.convert(secret, core_v1.Secret))

    def wrap(runtime):
        pull = runtime.images.pull

        async def noted(image, credentials=None, **_):
            seen.append(credentials)
            return await pull(image, credentials)

        runtime.images.pull = noted
        return runtime

    harness.runtime_wrapper = wrap
    harness.start()
    container = {"name": "main", "image": "registry.lan:5000/app"}
    await run_pod(harness, pod_factory({"imagePullSecrets": [{"name": "login"}], "containers": [container]}))
    assert [(c.username, c.password) for c in seen] == [("me", "pw")]


async def test_kubelet_reports_pod_stats_and_does_not_repeat_node_status(harness, pod_factory):
    harness.start()
    await run_pod(harness, pod_factory())
    await asyncio.sleep(61)
    (pod,) = harness.reporter.summaries[-1]["pods"]
    assert pod["podRef"] == {"name": "web", "namespace": "default", "uid": "uid-web"}
    assert pod["containers"][0]["cpu"]["usageNanoCores"] == pytest.approx(10_000_000, rel=0.01)
    node = harness.reporter.nodes[-1]
    assert node.status.capacity == {
        "cpu": "4",
        "memory": "4Gi",
        "ephemeral-storage": "32Gi",
        "pods": "110",
    }
    assert node.metadata.labels["kubernetes.io/hostname"] == "pi"
    sent = len(harness.reporter.nodes)
    await asyncio.sleep(1000)
    assert len(harness.reporter.nodes) - sent <= 1  # One update may list the image. Nothing is sent twice.
