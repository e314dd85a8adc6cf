"""The plan for one pod: tables, and properties that hold whatever is found."""

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from edgekube.api.types import core_v1
from edgekube.network.base import Attachment
from edgekube.node.common import container_labels
from edgekube.node.common.pod_spec import qos_class
from edgekube.node.pod.backoff import after_restart, retry_at
from edgekube.node.pod.plan import plan
from edgekube.node.pod.state import (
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
from edgekube.node.probes.state import Health
from edgekube.runtime.base import ContainerInfo, ContainerPhase
from tests.support.node.rig import make_pod

NOW = 1_700_000_000.0
BOOT = "boot-1"
PLACE = Attachment("uid-web", "/run/netns/x", "10.244.0.5", "")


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


def ready(**more):
    return WorkerState(attachment=PLACE, volumes_ready=True, **more)


def look(pod, *containers, memory=None, now=NOW):
    observed = ObservedPod(containers=containers, node_ip="10.0.0.1", boot_id=BOOT)
    return plan(pod, observed, memory or ready(), now)


START = [EnsureImage("main"), CreateContainer("main", 0)]
AGAIN = [EnsureImage("main"), CreateContainer("main", 1)]
EXITED = ContainerPhase.EXITED


@pytest.mark.parametrize(
    ("policy", "containers", "memory", "steps"),
    [
        ("Always", (), WorkerState(), [AttachNetwork()]),
        ("Always", (), WorkerState(attachment=PLACE), [MakeVolumes()]),
        ("Always", (), ready(), START),
        ("Always", (container(phase=ContainerPhase.CREATED),), ready(), [RunContainer("main", "main-0")]),
        ("Always", (container(),), ready(), []),
        ("Always", (container(phase=EXITED, code=1),), ready(), AGAIN),
        ("Always", (container(phase=EXITED),), ready(), AGAIN),
        ("Always", (container(phase=EXITED, code=1),), ready(restarts={"main": Restart(10, NOW - 20)}), []),
        (
            "Always",
            (container(phase=EXITED, code=1, ended=NOW - 11),),
            ready(restarts={"main": Restart(10, NOW - 20)}),
            AGAIN,
        ),
        ("OnFailure", (container(phase=EXITED, code=1),), ready(), AGAIN),
        (
            "OnFailure",
            (container(phase=EXITED),),
            ready(),
            [RemoveVolumes(everything=False), DetachNetwork()],
        ),
        ("OnFailure", (container(phase=EXITED),), ready(replace={"main-0"}), AGAIN),
        (
            "Never",
            (container(phase=EXITED, code=1),),
            ready(),
            [RemoveVolumes(everything=False), DetachNetwork()],
        ),
        ("Never", (container(phase=EXITED, code=1),), ready(detached=True, volumes_removed=True), []),
        ("Always", (container(phase=ContainerPhase.CREATED, boot="boot-0"),), ready(), AGAIN),
        ("Always", (container(phase=ContainerPhase.CREATED, boot=BOOT),), WorkerState(), [AttachNetwork()]),
        (
            "Always",
            (container(attempt=0, phase=EXITED), container(attempt=1, phase=EXITED)),
            ready(),
            [RemoveContainer("main-0", log=True), EnsureImage("main"), CreateContainer("main", 2)],
        ),
        (
            "Always",
            (),
            ready(failures={"main": Failure(reason="x", message="", at=NOW, retry_at=NOW + 5)}),
            [],
        ),
        ("Always", (), ready(attempts={"main": 4}), [EnsureImage("main"), CreateContainer("main", 5)]),
        ("Always", (container(),), ready(volumes_stale=True), [MakeVolumes()]),
        ("Always", (container(),), ready(volumes_refresh_at=NOW), [MakeVolumes()]),
    ],
)
def test_next_steps(pod_of, policy, containers, memory, steps):
    assert list(look(pod_of({"restartPolicy": policy}), *containers, memory=memory).steps) == steps


def test_after_a_reboot_a_pod_starts_from_the_beginning(pod_of):
    probe = {"exec": {"command": ["true"]}}
    inits = [{"name": "init"}, {"name": "vpn", "restartPolicy": "Always", "startupProbe": probe}]
    pod = pod_of({"initContainers": inits})
    before = [
        container("init", phase=EXITED, boot="boot-0"),
        container("vpn", phase=ContainerPhase.CREATED, boot="boot-0"),
        container(phase=ContainerPhase.CREATED, boot="boot-0"),
    ]
    first = look(pod, *before)
    assert first.steps == (EnsureImage("init"), CreateContainer("init", 1))
    assert first.status.phase == "Pending"
    assert {c.type: c.status for c in first.status.conditions}["Initialized"] == "False"
    before.append(container("init", 1, phase=EXITED))
    assert look(pod, *before).steps == (EnsureImage("vpn"), CreateContainer("vpn", 1))
    before.append(container("vpn", 1))
    assert look(pod, *before).steps == (), "the sidecar's startup probe is waited for"
    started = ready(health={"vpn-1": Health(started=True)})
    assert look(pod, *before, memory=started).steps == tuple(AGAIN)


def test_what_had_succeeded_before_a_reboot_is_not_done_again(pod_of):
    pod = pod_of({"restartPolicy": "OnFailure", "initContainers": [{"name": "init"}]})
    done = [container(name, phase=EXITED, boot="boot-0") for name in ("init", "main")]
    assert look(pod, *done).status.phase == "Succeeded"
    # Podman 5 shows what a power cut ended as exited with 0, at no time.
    cut = container(phase=EXITED, boot="boot-0", ended=0.0)
    assert look(pod, done[0], cut).steps == (EnsureImage("init"), CreateContainer("init", 1))


@pytest.mark.parametrize(
    ("phase", "restarts"), [(ContainerPhase.CREATED, 1), (ContainerPhase.RUNNING, 2), (EXITED, 2)]
)
def test_a_restart_counts_once_the_container_has_started(pod_of, phase, restarts):
    status = look(pod_of(), container(attempt=1, phase=EXITED), container(attempt=2, phase=phase)).status
    assert status.container_statuses[0].restart_count == restarts


def test_when_to_look_again(pod_of):
    back_off = look(
        pod_of(), container(phase=EXITED, code=1), memory=ready(restarts={"main": Restart(40, NOW - 60)})
    )
    assert back_off.again == 39
    assert [notice.reason for notice in back_off.notices] == ["BackOff"]
    refresh = look(pod_of(), container(), memory=ready(volumes_refresh_at=NOW + 100))
    assert refresh.again == 100
    assert look(pod_of(), container()).again is None


def test_the_order_of_an_end(pod_of):
    pod = pod_of(
        {"initContainers": [{"name": name, "restartPolicy": "Always"} for name in ("side", "late")]},
        deletionTimestamp="2023-11-14T22:14:00Z",
    )
    (first,) = look(pod, container(), container("side"), container("late")).steps
    assert isinstance(first, StopContainers)
    turns = {target.container: target.turn for target in first.targets}
    assert turns == {"main": 0, "late": 1, "side": 2}
    (second,) = look(pod, container(phase=EXITED), container("side"), container("late", phase=EXITED)).steps
    assert [target.container for target in second.targets] == ["side"]
    rest = look(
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
def test_a_deleted_pod_has_a_last_phase(pod_of, found, phase, ran):
    pod = pod_of({"containers": [{"name": "a"}, {"name": "b"}]}, deletionTimestamp="2023-11-14T22:14:00Z")
    status = look(pod, *found, memory=ready(status=core_v1.PodStatus(phase="Pending"))).status
    assert status.phase == phase
    assert [
        one.state.terminated.reason != "ContainerStatusUnknown" for one in status.container_statuses
    ] == ran


@pytest.mark.parametrize(
    ("image", "memory", "steps"),
    [("fake/sleep", "1Mi", []), ("fake/other", "1Mi", AGAIN), ("fake/sleep", "2Mi", AGAIN)],
)
def test_no_back_off_holds_up_another_image_or_other_resources(pod_of, image, memory, steps):
    pod = pod_of(
        {"containers": [{"name": "main", "image": image, "resources": {"limits": {"memory": memory}}}]}
    )
    state = ready(
        restarts={"main": Restart(300, NOW - 10)},
        granted={"main": pod.spec.containers[0].resources},
        applied={"main-0": core_v1.ResourceRequirements(limits={"memory": "1Mi"})},
    )
    made = look(pod, container(phase=EXITED, code=137), memory=state)
    assert list(made.steps) == steps
    assert (made.status.container_statuses[0].state.waiting is None) == bool(steps)


def test_a_terminal_pod_never_runs_again(pod_of):
    status = core_v1.PodStatus(phase="Succeeded")
    pod = msgspec.structs.replace(pod_of({"restartPolicy": "Never"}), status=status)
    made = look(pod, memory=WorkerState())
    assert not any(isinstance(step, CreateContainer | AttachNetwork) for step in made.steps)
    assert made.status == status


PHASES = st.sampled_from([ContainerPhase.CREATED, ContainerPhase.RUNNING, ContainerPhase.EXITED])


@st.composite
def worlds(draw):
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
    memory = draw(st.sampled_from([WorkerState, ready]))()
    if draw(st.booleans()):
        memory.restarts = {name: Restart(10 * 2 ** draw(st.integers(0, 5)), NOW - 5) for name in names}
    if draw(st.booleans()):
        memory.failures = {
            name: Failure(reason="x", message="", at=NOW, retry_at=NOW + 7) for name in names[:1]
        }
    return draw(st.sampled_from(["Always", "OnFailure", "Never"])), tuple(found), memory, draw(st.booleans())


@settings(max_examples=300, deadline=None)
@given(worlds())
def test_whatever_is_found(world):
    policy, found, memory, deleted = world
    spec = {
        "restartPolicy": policy,
        "initContainers": [{"name": "init"}, {"name": "side", "restartPolicy": "Always"}],
        "containers": [{"name": "one"}, {"name": "two"}],
    }
    meta = {"deletionTimestamp": "2023-11-14T22:14:00Z"} if deleted else {}
    pod = make_pod(spec, **meta)
    made = look(pod, *found, memory=memory)
    assert made == look(pod, *found, memory=memory), "a plan depends on nothing else"
    newest = {}
    for info in found:
        name = info.labels[container_labels.CONTAINER_NAME]
        attempt = int(info.labels[container_labels.ATTEMPT])
        if attempt >= newest.get(name, (-1, None))[0]:
            newest[name] = (attempt, info)
    for step in made.steps:
        if isinstance(step, CreateContainer):
            attempt, info = newest.get(step.container, (-1, None))
            assert step.attempt == attempt + 1
            assert info is None or info.phase is ContainerPhase.EXITED, "never two of one container"
            assert not deleted
        if isinstance(step, RunContainer):
            assert newest[step.container][1].id == step.id
            assert not deleted
        if isinstance(step, FinishWorker):
            assert not any(info.phase is ContainerPhase.RUNNING for _, info in newest.values())
    assert made.again is None or made.again >= 0
    if not made.steps and not deleted and made.status.phase == "Pending":
        assert made.again is not None or any(info.phase is ContainerPhase.RUNNING for info in found)
    running = {status.name for status in made.status.container_statuses if status.state.running}
    assert running == {name for name, (_, info) in newest.items() if info.phase is ContainerPhase.RUNNING} & {
        "one",
        "two",
    }


@given(st.lists(st.floats(0, 2000), min_size=1, max_size=30))
def test_back_off_never_leaves_its_bounds(runs):
    now = NOW
    known = None
    for run in runs:
        ended = now + run
        now = max(ended, retry_at(known, ended))
        assert now - ended <= 300
        fresh = after_restart(known, ended, now=now)
        if known is not None and ended - known.since <= 600:
            assert fresh.delay == min(known.delay * 2, 300)
        else:
            assert fresh.delay == 10
        known = fresh


@pytest.mark.parametrize(
    ("resources", "wanted"),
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
def test_qos(pod_of, resources, wanted):
    containers = [{"name": f"c{number}", "resources": item} for number, item in enumerate(resources)]
    assert qos_class(pod_of({"containers": containers})) == wanted
