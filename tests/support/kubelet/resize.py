"""Helpers for tests that resize running pods."""

SMALL = {"requests": {"cpu": "100m", "memory": "64Mi"}, "limits": {"cpu": "500m", "memory": "128Mi"}}
LARGE = {"requests": {"cpu": "200m", "memory": "96Mi"}, "limits": {"cpu": "1", "memory": "256Mi"}}


def condition(harness, kind):
    return next((c for c in harness.reporter.last().conditions if c.type == kind), None)


def main(harness):
    return harness.reporter.last().container_statuses[0]


async def running(harness, pod):
    harness.start()
    harness.put(pod)
    await harness.until(lambda: harness.reporter.statuses and harness.reporter.last().phase == "Running")
