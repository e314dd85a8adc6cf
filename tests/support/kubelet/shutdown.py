"""Helpers for tests of graceful node shutdown."""


async def running(harness, pod):
    harness.put(pod)
    uid = pod.metadata.uid
    await harness.until(
        lambda: uid in harness.reporter.statuses and harness.reporter.last(uid).phase == "Running"
    )
