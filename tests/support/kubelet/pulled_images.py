"""Helpers that check whether a pod runs or waits for its image."""


def waits_for(harness, pod):
    statuses = harness.reporter.statuses.get(pod.metadata.uid)
    waiting = (
        statuses and statuses[-1].container_statuses and statuses[-1].container_statuses[0].state.waiting
    )
    return waiting.reason if waiting else ""


def runs(harness, pod):
    return (
        pod.metadata.uid in harness.reporter.statuses
        and harness.reporter.last(pod.metadata.uid).phase == "Running"
    )
