"""Builds local volumes in any state, without the volume controller and without agents."""

from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES, VOLUME_SUMMARIES
from edgekube.api.resource import Key
from tests.support.dashboards import until

STORAGE = {"storage": "2Gi"}


def local_volume(
    claim="db", *, node="barn", copy=None, standby_state="Ready", standby=(), backup=None, **report
):
    """Return a LocalVolume as a dict. With `copy`, it has a standby on the node `shed`."""
    path = f"/data/pvc-{claim}_default_{claim}"
    placements = [{"node": node, "path": path, "role": "Primary"}]
    reports = [{"node": node, "epoch": 1, "state": "Ready", "usedBytes": 82_000_000, **report}]
    if copy is not None:
        placements.append({"node": "shed", "path": path, "role": "Standby"})
        reports[0]["standbys"] = [{"node": "shed", **copy}]
        reports.append({"node": "shed", "epoch": 1, "state": standby_state, **dict(standby)})
    return {
        "metadata": {"name": f"pvc-{claim}"},
        "spec": {
            "claimNamespace": "default",
            "claimName": claim,
            "placements": placements,
            "copies": len(placements),
            "copyIntervalSeconds": 300,
        },
        "status": {"nodes": reports, **({"backup": backup} if backup else {})},
    }


async def add_claim(client, key, *, volume):
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": STORAGE}, "volumeName": volume}
    claim = {"metadata": {"name": key.name}, "spec": spec}
    await client.post(PERSISTENT_VOLUME_CLAIMS, Key(key.namespace, ""), "", claim)
    status = {"status": {"phase": "Bound", "capacity": STORAGE}}
    await client.patch(PERSISTENT_VOLUME_CLAIMS, key, status, subresource="status")


async def add_persistent_volume(client, name, *, node, **spec):
    term = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}
    spec |= {
        "accessModes": ["ReadWriteOnce"],
        "capacity": STORAGE,
        "local": {"path": f"/data/{name}"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
    }
    await client.post(PERSISTENT_VOLUMES, Key("", ""), "", {"metadata": {"name": name}, "spec": spec})


async def add_volume(client, claim="db", *, node="barn", **state):
    """Create a bound claim with its volume, and wait until the dashboards have summarized it."""
    tree = local_volume(claim, node=node, **state)
    name = tree["metadata"]["name"]
    await add_persistent_volume(client, name, node=node, claimRef={"namespace": "default", "name": claim})
    await client.post(LOCAL_VOLUMES, Key("", ""), "", tree)
    await client.patch(LOCAL_VOLUMES, Key("", name), {"status": tree["status"]}, subresource="status")
    await add_claim(client, Key("default", claim), volume=name)

    async def is_summarized():
        summaries = (await client.list(VOLUME_SUMMARIES)).items
        return any(each.volume == name and each.used_bytes for each in summaries)

    await until(is_summarized)
