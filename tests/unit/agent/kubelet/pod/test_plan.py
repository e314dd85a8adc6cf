"""Test the pure planning function for one pod, with example cases and property-based tests."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.kubelet.common import container_labels
from edgekube.agent.kubelet.common.pod_spec import qos_class
from edgekube.agent.kubelet.pod.backoff import after_restart, retry_at
from edgekube.agent.kubelet.pod.plan import plan
from edgekube.agent.kubelet.pod.state import (
    AttachNetwork,
    CreateContainer,
    DetachNetwork,
    EnsureImage,
    Failure,
    FinishWorker,
    MakeVolumes,
    ObservedPod,
    RemoveContainer,
    RemoveVolumes,
    Restart,
    RunContainer,
    StopContainers,
    WorkerState,
)
from edgekube.agent.kubelet.probes.state import Health
from edgekube.api.types import core_v1
from edgekube.host.network.base import Attachment
from edgekube.host.runtime.base import ContainerInfo, ContainerPhase
from tests.support.kubelet.kubelet_harness import make_pod

NOW = 1_700_000_000.0
BOOT = "boot-1"
ATTACHMENT = Attachment("uid-web", "/run/netns/x", "10.244.0.5", "")


def container(name="main", attempt=0, phase=ContainerPhase.RUNNING, *, code=0, boot=BOOT, ended=NOW - 1):
    return ContainerInfo(
        id=f"{name}-{attempt}",
        name=f"{name}-{attempt}",
        image="fake/sleep",
        image_id="i",
        phase=phase,
        labels={
            container_labels.CONTAINER_NAME: name,
            container_labels.ATTEMPT: str(attempt),
            container_labels.BOOT_ID: boot,
            container_labels.IMAGE: "fake/sleep",
        },
        started_at=NOW - 10 if phase is not ContainerPhase.CREATED else 0.0,
        finished_at=ended if phase is ContainerPhase.EXITED else 0.0,
        exit_code=code,
    )


def ready_state(**fields):
    return WorkerState(attachment=ATTACHMENT, volumes_ready=True, **fields)


def plan_pod(pod, *containers, state=None, now=NOW):
    observed = ObservedPod(containers=containers, node_ip="10.0.0.1", boot_id=BOOT)
    return plan(pod, observed, state or ready_state(), now)


START = [EnsureImage("main"), CreateContainer("main", 0)]
RESTART = [EnsureImage("main"), CreateContainer("main", 1)]
EXITED = ContainerPhase.EXITED


@pytest.mark.parametrize(
    ("policy", "containers", "memory", "steps"),
    [
        ("Always", (), WorkerState(), [AttachNetwork()]),
        ("Always", (), WorkerState(attachment=ATTACHMENT), [MakeVolumes()]),
        ("Always", (), ready_state(), START),
        (
            "Always",
            (container(phase=ContainerPhase.CREATED),),
            ready_state(),
            [RunContainer("main", "main-0")],
        ),
        ("Always", (container(),), ready_state(), []),
        ("Always", (container(phase=EXITED, code=1),), ready_state(), RESTART),
        ("Always", (container(phase=EXITED),), ready_state(), RESTART),
        (
            "Always",
            (container(phase=EXITED, code=1),),
            ready_state(restarts={"main": Restart(10, NOW - 20)}),
            [],
        ),
        (
            "Always",
            (container(phase=EXITED, code=1, ended=NOW - 11),),
            ready_state(restarts={"main": Restart(10, NOW - 20)}),
            RESTART,
        ),
        ("OnFailure", (container(phase=EXITED, code=1),), ready_state(), RESTART),
        (
            "OnFailure",
            (container(phase=EXITED),),
            ready_state(),
            [RemoveVolumes(everything=False), DetachNetwork()],
        ),
        ("OnFailure", (container(phase=EXITED),), ready_state(replace={"main-0"}), RESTART),
        (
            "Never",
            (container(phase=EXITED, code=1),),
            ready_state(),
            [RemoveVolumes(everything=False), DetachNetwork()],
        ),
        ("Never", (container(phase=EXITED, code=1),), ready_state(detached=True, volumes_removed=True), []),
        ("Always", (container(phase=ContainerPhase.CREATED, boot="boot-0"),), ready_state(), RESTART),
        ("Always", (container(phase=ContainerPhase.CREATED, boot=BOOT),), WorkerState(), [AttachNetwork()]),
        (
            "Always",
            (container(attempt=0, phase=EXITED), container(attempt=1, phase=EXITED)),
            ready_state(),
            [RemoveContainer("main-0", log=True), EnsureImage("main"), CreateContainer("main", 2)],
        ),
        (
            "Always",
            (),
            ready_state(failures={"main": Failure(reason="x", message="", at=NOW, retry_at=NOW + 5)}),
            [],
        ),
        ("Always", (), ready_state(attempts={"main": 4}), [EnsureImage("main"), CreateContainer("main", 5)]),
        ("Always", (container(),), ready_state(volumes_stale=True), [MakeVolumes()]),
        ("Always", (container(),), ready_state(volumes_refresh_at=NOW), [MakeVolumes()]),
    ],
)
def test_next_actions_for_a_pod_are_derived_from_its_observed_state(
    pod_factory, policy, containers, memory, steps
):
    assert list(plan_pod(pod_factory({"restartPolicy": policy}), *containers, state=memory).steps) == steps


def test_init_containers_and_sidecars_run_again_in_order_after_a_node_reboot(pod_factory):
    probe = {"exec": {"command": ["true"]}}
    inits = [{"name": "init"}, {"name": "vpn", "restartPolicy": "Always", "startupProbe": probe}]
    pod = pod_factory({"initContainers": inits})
    before = [
        container("init", phase=EXITED, boot="boot-0"),
        container("vpn", phase=ContainerPhase.CREATED, boot="boot-0"),
        container(phase=ContainerPhase.CREATED, boot="boot-0"),
    ]
    first = plan_pod(pod, *before)
    assert first.steps == (EnsureImage("init"), CreateContainer("init", 1))
    assert first.status.phase == "Pending"
    assert {c.type: c.status for c in first.status.conditions}["Initialized"] == "False"
    before.append(container("init", 1, phase=EXITED))
    assert plan_pod(pod, *before).steps == (EnsureImage("vpn"), CreateContainer("vpn", 1))
    before.append(container("vpn", 1))
    assert plan_pod(pod, *before).steps == (), "the plan must wait for the sidecar's startup probe"
    started = ready_state(health={"vpn-1": Health(started=True)})
    assert plan_pod(pod, *before, state=started).steps == tuple(RESTART)


def test_pod_that_succeeded_before_reboot_is_not_rerun(pod_factory):
    pod = pod_factory({"restartPolicy": "OnFailure", "initContainers": [{"name": "init"}]})
    done = [container(name, phase=EXITED, boot="boot-0") for name in ("init", "main")]
    assert plan_pod(pod, *done).status.phase == "Succeeded"
    # Podman 5 reports a container that a power cut killed with exit code 0 and no finish time.
    interrupted = container(phase=EXITED, boot="boot-0", ended=0.0)
    assert plan_pod(pod, done[0], interrupted).steps == (EnsureImage("init"), CreateContainer("init", 1))


@pytest.mark.parametrize(
    ("phase", "restarts"), [(ContainerPhase.CREATED, 1), (ContainerPhase.RUNNING, 2), (EXITED, 2)]
)
def test_restart_count_increases_only_after_container_starts(pod_factory, phase, restarts):
    status = plan_pod(
        pod_factory(), container(attempt=1, phase=EXITED), container(attempt=2, phase=phase)
    ).status
    assert status.container_statuses[0].restart_count == restarts


def test_pod_is_synced_again_when_its_backoff_ends_or_its_volumes_need_a_refresh(pod_factory):
    back_off = plan_pod(
        pod_factory(),
        container(phase=EXITED, code=1),
        state=ready_state(restarts={"main": Restart(40, NOW - 60)}),
    )
    assert back_off.requeue_after == 39
    assert [notice.reason for notice in back_off.events] == ["BackOff"]
    refresh = plan_pod(pod_factory(), container(), state=ready_state(volumes_refresh_at=NOW + 100))
    assert refresh.requeue_after == 100
    assert plan_pod(pod_factory(), container()).requeue_after is None


def test_pod_deletion_stops_app_containers_then_sidecars_then_cleans_up(pod_factory):
    pod = pod_factory(
        {"initContainers": [{"name": name, "restartPolicy": "Always"} for name in ("side", "late")]},
        deletionTimestamp="2023-11-14T22:14:00Z",
    )
    (first,) = plan_pod(pod, container(), container("side"), container("late")).steps
    assert isinstance(first, StopContainers)
    stop_orders = {target.container: target.stop_order for target in first.targets}
    assert stop_orders == {"main": 0, "late": 1, "side": 2}
    (second,) = plan_pod(
        pod, container(phase=EXITED), container("side"), container("late", phase=EXITED)
    ).steps
    assert [target.container for target in second.targets] == ["side"]
    rest = plan_pod(
        pod, container(phase=EXITED), container("side", phase=EXITED), container("late", phase=EXITED)
    ).steps
    assert [type(step) for step in rest] == [
        RemoveContainer,
        RemoveContainer,
        RemoveContainer,
        RemoveVolumes,
        DetachNetwork,
        FinishWorker,
    ]


@pytest.mark.parametrize(
    ("found", "phase", "ran"),
    [
        ([], "Failed", [False, False]),
        ([container("a", phase=EXITED)], "Failed", [True, False]),
        (
            [container("a", phase=EXITED), container("b", phase=ContainerPhase.CREATED)],
            "Failed",
            [True, False],
        ),
        (
            [
                container("a", phase=EXITED),
                container("b", phase=EXITED),
                container("b", 1, ContainerPhase.CREATED),
            ],
            "Succeeded",
            [True, True],
        ),
        (
            [
                container("a", phase=EXITED),
                container("b", phase=EXITED, code=1),
                container("b", 1, ContainerPhase.CREATED),
            ],
            "Failed",
            [True, True],
        ),
    ],
)
def test_deleted_pod_gets_terminal_phase(pod_factory, found, phase, ran):
    pod = pod_factory(
        {"containers": [{"name": "a"}, {"name": "b"}]}, deletionTimestamp="2023-11-14T22:14:00Z"
    )
    status = plan_pod(pod, *found, state=ready_state(status=core_v1.PodStatus(phase="Pending"))).status
    assert status.phase == phase
    assert [
        one.state.terminated.reason != "ContainerStatusUnknown" for one in status.container_statuses
    ] == ran


@pytest.mark.parametrize(
    ("image", "memory", "steps"),
    [("fake/sleep", "1Mi", []), ("fake/other", "1Mi", RESTART), ("fake/sleep", "2Mi", RESTART)],
)
def test_changing_the_image_or_resources_of_a_crashed_container_skips_its_restart_backoff(
    pod_factory, image, memory, steps
):
    pod = pod_factory(
        {"containers": [{"name": "main", "image": image, "resources": {"limits": {"memory": memory}}}]}
    )
    state = ready_state(
        restarts={"main": Restart(300, NOW - 10)},
        granted={"main": pod.spec.containers[0].resources},
        applied={"main-0": core_v1.ResourceRequirements(limits={"memory": "1Mi"})},
    )
    pod_plan = plan_pod(pod, container(phase=EXITED, code=137), state=state)
    assert list(pod_plan.steps) == steps
    assert (pod_plan.status.container_statuses[0].state.waiting is None) == bool(steps)


def test_terminal_pod_never_runs_again(pod_factory):
    status = core_v1.PodStatus(phase="Succeeded")
    pod = msgspec.structs.replace(pod_factory({"restartPolicy": "Never"}), status=status)
    pod_plan = plan_pod(pod, state=WorkerState())
    assert not any(isinstance(step, CreateContainer | AttachNetwork) for step in pod_plan.steps)
    assert pod_plan.status == status


PHASES = st.sampled_from([ContainerPhase.CREATED, ContainerPhase.RUNNING, ContainerPhase.EXITED])


@st.composite
def pod_states(draw):
    names = draw(st.lists(st.sampled_from(["init", "side", "one", "two"]), unique=True))
    found = []
    for name in names:
        attempts = range(draw(st.integers(0, 3)))
        found += [
            container(
                name,
                number,
                draw(PHASES),
                code=draw(st.integers(0, 2)),
                ended=NOW - draw(st.integers(0, 999)),
            )
            for number in attempts
        ]
    memory = draw(st.sampled_from([WorkerState, ready_state]))()
    if draw(st.booleans()):
        memory.restarts = {name: Restart(10 * 2 ** draw(st.integers(0, 5)), NOW - 5) for name in names}
    if draw(st.booleans()):
        memory.failures = {
            name: Failure(reason="x", message="", at=NOW, retry_at=NOW + 7) for name in names[:1]
        }
    return draw(st.sampled_from(["Always", "OnFailure", "Never"])), tuple(found), memory, draw(st.booleans())


@given(pod_states())
def test_next_actions_for_a_pod_are_deterministic_and_safe_for_any_observed_state(pod_state):
    policy, found, memory, deleted = pod_state
    spec = {
        "restartPolicy": policy,
        "initContainers": [{"name": "init"}, {"name": "side", "restartPolicy": "Always"}],
        "containers": [{"name": "one"}, {"name": "two"}],
    }
    meta = {"deletionTimestamp": "2023-11-14T22:14:00Z"} if deleted else {}
    pod = make_pod(spec, **meta)
    pod_plan = plan_pod(pod, *found, state=memory)
    assert pod_plan == plan_pod(pod, *found, state=memory), "the plan must depend only on its arguments"
    newest = {}
    for info in found:
        name = info.labels[container_labels.CONTAINER_NAME]
        attempt = int(info.labels[container_labels.ATTEMPT])
        if attempt >= newest.get(name, (-1, None))[0]:
            newest[name] = (attempt, info)
    for step in pod_plan.steps:
        if isinstance(step, CreateContainer):
            attempt, info = newest.get(step.container, (-1, None))
            assert step.attempt == attempt + 1
            assert info is None or info.phase is ContainerPhase.EXITED, (
                "a container must never have two live instances"
            )
            assert not deleted
        if isinstance(step, RunContainer):
            assert newest[step.container][1].id == step.id
            assert not deleted
        if isinstance(step, FinishWorker):
            assert not any(info.phase is ContainerPhase.RUNNING for _, info in newest.values())
    assert pod_plan.requeue_after is None or pod_plan.requeue_after >= 0
    if not pod_plan.steps and not deleted and pod_plan.status.phase == "Pending":
        assert pod_plan.requeue_after is not None or any(
            info.phase is ContainerPhase.RUNNING for info in found
        )
    running = {status.name for status in pod_plan.status.container_statuses if status.state.running}
    assert running == {name for name, (_, info) in newest.items() if info.phase is ContainerPhase.RUNNING} & {
        "one",
        "two",
    }


@given(st.lists(st.floats(0, 2000), min_size=1, max_size=30))
def test_restart_backoff_stays_between_10_and_300_seconds(runs):
    now = NOW
    previous = None
    for run in runs:
        ended = now + run
        now = max(ended, retry_at(previous, ended))
        assert now - ended <= 300
        current = after_restart(previous, ended, now=now)
        if previous is not None and ended - previous.since <= 600:
            assert current.delay == min(previous.delay * 2, 300)
        else:
            assert current.delay == 10
        previous = current


@pytest.mark.parametrize(
    ("resources", "expected"),
    [
        ([{}], "BestEffort"),
        ([{"limits": {"cpu": "1", "memory": "1Gi"}}], "Guaranteed"),
        (
            [{"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1000m", "memory": "1024Mi"}}],
            "Guaranteed",
        ),
        (
            [{"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m", "memory": "1Gi"}}],
            "Burstable",
        ),
        ([{"limits": {"cpu": "1", "memory": "1Gi"}}, {}], "Burstable"),
        ([{"requests": {"cpu": "1m"}}], "Burstable"),
        ([{"limits": {"example.com/gpu": "1"}}], "BestEffort"),
    ],
)
def test_qos_class_is_derived_from_requests_and_limits(pod_factory, resources, expected):
    containers = [{"name": f"c{number}", "resources": item} for number, item in enumerate(resources)]
    assert qos_class(pod_factory({"containers": containers})) == expected
