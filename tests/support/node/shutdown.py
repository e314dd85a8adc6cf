"""Helpers for tests of graceful node shutdown."""


async def running(rig, pod):
    rig.put(pod)
    uid = pod.metadata.uid
    await rig.until(lambda: uid in rig.notes.statuses and rig.notes.last(uid).phase == "Running")
