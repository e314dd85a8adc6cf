"""Tests what counts as evidence in a trial, and to which images a node goes back."""

from types import SimpleNamespace

import pytest

from edgekube.agent.kubelet.common.container_labels import ATTEMPT, CONTAINER_NAME, IMAGE
from edgekube.agent.kubelet.rollouts.plan import SwitchRecord, Trial
from edgekube.agent.kubelet.rollouts.switch import activity_of, first_in_place_record, has_started
from edgekube.agent.kubelet.rollouts.trial import TrialMeter, unready_cause
from edgekube.host.runtime.base import ContainerInfo, ContainerPhase
from tests.support.pods import build_pod
from tests.support.tables import cases

POD = build_pod("app", container={"image": "new"})


def container(attempt=0, *, image="new", phase="RUNNING"):
    labels = {CONTAINER_NAME: "main", IMAGE: image, ATTEMPT: str(attempt)}
    return ContainerInfo(
        id=str(attempt),
        name="",
        image=image,
        image_id=f"id-{image}",
        phase=ContainerPhase[phase],
        labels=labels,
    )


def measure(meter, now, *, ready=True, suspensions=(), sidecars=(), cause="", **fields):
    info = container(**fields)
    main, *others = (
        SimpleNamespace(container_id=f"podman://{each}", state=SimpleNamespace(running=True))
        for each in (info.id, *sidecars)
    )
    status = SimpleNamespace(container_statuses=[main], init_container_statuses=others)
    state = SimpleNamespace(status=status, sandbox=SimpleNamespace(cause=cause) if cause else None)
    worker = SimpleNamespace(ready=ready, suspensions=suspensions, state=state)
    return meter.measure(worker, POD, infos=[info], now=now)


@cases(
    "event, during, afterward",
    {
        "stays ready": ({}, Trial(5, 5), Trial(9, 9)),
        "probe fails": ({"ready": False}, Trial(5, None), Trial(9, 0)),
        "status is outdated": ({"phase": "EXITED"}, Trial(5, None), Trial(9, 0)),
        "sidecar has stopped": ({"sidecars": ["gone"]}, Trial(5, None), Trial(9, 0)),
        "restarts unnoticed": ({"attempt": 1}, Trial(5, 0), Trial(9, 0)),
        "suspended": ({"suspensions": {"switch"}}, Trial(), Trial(0, 0)),
        "data is missing": ({"ready": False, "cause": "WaitingForData"}, Trial(), Trial(0, 0)),
        "mount fails": ({"ready": False, "cause": "VolumeMountFailed"}, Trial(5, None), Trial(9, 0)),
        "old version runs": ({"image": "old"}, Trial(), Trial(0, 0)),
    },
)
def test_only_uninterrupted_readiness_of_the_new_version_counts(event, during, afterward):
    meter = TrialMeter()
    measure(meter, 0)
    assert (measure(meter, 5, **event), measure(meter, 9)) == (during, afterward)


def test_restarts_of_the_old_version_do_not_count():
    meter = TrialMeter()
    measure(meter, 0, attempt=7, image="old", phase="EXITED")
    assert measure(meter, 1, attempt=9).restarts == 1


@pytest.mark.parametrize(
    ("phase", "image"), [("Committed", "second"), ("Trial", "first"), ("RolledBack", "first")]
)
def test_node_goes_back_to_the_last_image_that_has_passed_a_trial(phase, image):
    earlier = SwitchRecord(
        id="1", phase=phase, previous_images={"main": "first"}, previous_image_ids={"first": "id-first"}
    )
    infos = [container(1, image="second"), container(0, image="ancient")]
    record = first_in_place_record(POD, "2", infos=infos, earlier=earlier)
    assert (record.previous_images, record.previous_image_ids[image]) == ({"main": image}, f"id-{image}")
    assert not has_started(POD, record, infos=infos)
    assert has_started(POD, record, infos=[*infos, container(2)])


@cases(
    "change",
    {
        "terminated": {"active": False},
        "evicted": {"state": SimpleNamespace(termination="Evicted")},
        "deleted": {"pod": build_pod("app", deletion_timestamp="2026-01-01T00:00:00Z")},
    },
)
def test_pod_that_is_ending_cannot_take_the_place_of_the_other(change):
    worker = {"pod": POD, "active": True, "running": True, "state": SimpleNamespace(termination=None)}
    assert activity_of(SimpleNamespace(**worker)).is_wanted
    assert not activity_of(SimpleNamespace(**worker | change)).is_wanted


def test_successor_has_started_once_it_has_a_container():
    assert [has_started(POD, SwitchRecord(id="1"), infos=infos) for infos in ([], [container()])] == [
        False,
        True,
    ]


def test_termination_message_explains_a_failed_trial():
    state = {"terminated": {"exitCode": 1, "message": "The key\nis wrong.\n"}}
    failed = {"name": "main", "image": "", "imageID": "", "ready": False, "restartCount": 3, "state": state}
    pod = build_pod("app", status={"containerStatuses": [failed]})
    assert unready_cause(pod.status) == "Container main failed: The key is wrong."


def test_last_exit_explains_a_crash_loop():
    waiting = SimpleNamespace(reason="CrashLoopBackOff", message="back-off 10s")
    crashing = SimpleNamespace(
        name="main",
        ready=False,
        state=SimpleNamespace(waiting=waiting, terminated=None, running=None),
        last_state=SimpleNamespace(terminated=SimpleNamespace(exit_code=7, reason="Error", message="")),
    )
    status = SimpleNamespace(init_container_statuses=(), container_statuses=[crashing])
    assert "main exited with code 7" in unready_cause(status)
