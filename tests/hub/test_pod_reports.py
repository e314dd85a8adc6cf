"""What is written of a pod's reported status."""

from edgekube.hub.pod_reports import status_patch


def test_a_pod_that_no_scheduler_saw_is_scheduled_and_written_once():
    report = {"startTime": "2026-01-01T00:00:00Z", "conditions": [{"type": "Ready", "status": "True"}]}
    written = status_patch({}, report)
    assert {c["type"]: c["status"] for c in written["conditions"]} == {
        "Ready": "True",
        "PodScheduled": "True",
    }
    assert status_patch(written, report) == {}
