"""Helpers for tests that resize running pods."""

SMALL = {"requests": {"cpu": "100m", "memory": "64Mi"}, "limits": {"cpu": "500m", "memory": "128Mi"}}
LARGE = {"requests": {"cpu": "200m", "memory": "96Mi"}, "limits": {"cpu": "1", "memory": "256Mi"}}


def condition(rig, kind):
    return next((c for c in rig.notes.last().conditions if c.type == kind), None)


def main(rig):
    return rig.notes.last().container_statuses[0]


async def running(rig, pod):
    rig.start()
    rig.put(pod)
    await rig.until(lambda: rig.notes.statuses and rig.notes.last().phase == "Running")
