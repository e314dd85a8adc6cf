"""Helpers that check whether a pod runs or waits for its image."""


def waits_for(rig, pod):
    statuses = rig.notes.statuses.get(pod.metadata.uid)
    waiting = (
        statuses and statuses[-1].container_statuses and statuses[-1].container_statuses[0].state.waiting
    )
    return waiting.reason if waiting else ""


def runs(rig, pod):
    return pod.metadata.uid in rig.notes.statuses and rig.notes.last(pod.metadata.uid).phase == "Running"
