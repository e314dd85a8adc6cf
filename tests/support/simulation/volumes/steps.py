"""The actions and the faults that concern volumes. Most faults select their nodes by their current role."""

import asyncio
import shutil
import uuid
from dataclasses import replace

from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUME_CLAIMS
from tests.support.simulation import actions
from tests.support.simulation.determinism import now
from tests.support.simulation.faults import WRITE_BACK_SECONDS, cut_power, on_nodes, stop_server
from tests.support.simulation.scenario import StepKinds, require
from tests.support.simulation.volumes import owner
from tests.support.simulation.volumes.ledger import Decision

VOLUME_STEPS = StepKinds()
MAIN_APP = "db"
LATE_APP = "notes"
"""An app that has no claim and no pod until a step starts it."""
REQUEST_SECONDS = 200
FAILOVER_SECONDS = 180
"""An outage of this length is long enough for a failover."""


def _claims(world):
    return world.apps[MAIN_APP].ledger.claims


def _writer(world):
    return world.apps[MAIN_APP].runs[-1].node


def _other(world, step):
    """Return a node other than the writer's. For most steps, it has a copy."""
    names = [name for name in (*step.nodes, *world.nodes) if name != _writer(world)]
    holders = (name for name in names if step.index % 3 and _claims(world)[0].stored_on(world.nodes[name]))
    return next(holders, names[0])


async def _request(world, claims, **fields):
    """Request an action. The step ends even if the action must wait for a node that stays offline."""
    fields["id"] = str(uuid.uuid4())
    volumes = [each.volume for each in claims if each.volume]
    requests = [world.start_task(owner.request(world, each, together=volumes, **fields)) for each in claims]
    await asyncio.wait(requests, timeout=REQUEST_SECONDS)


@VOLUME_STEPS.add(weight=5)
async def move_volume(world, step):
    await _request(world, _claims(world)[:1], action="Move", node=_other(world, step))


@VOLUME_STEPS.add(weight=3)
async def restore_volumes(world, _step):
    require(world.scenario.has_backups)
    await _request(world, _claims(world), action="Restore")


@VOLUME_STEPS.add(weight=5)
async def interrupt_request(world, step):
    """Cut a node's power or its connection in the first seconds of a move or a restore."""
    name = _writer(world) if len(step.nodes) % 2 else _other(world, step)

    async def disconnect():
        await asyncio.sleep(WRITE_BACK_SECONDS)
        with on_nodes(world, [name], "server-link"):
            await asyncio.sleep(step.seconds)

    async with asyncio.TaskGroup() as group:
        group.create_task(cut_power(world, name, step.seconds) if step.index % 2 else disconnect())
        await asyncio.sleep(WRITE_BACK_SECONDS - step.at % 5)
        await (restore_volumes if world.scenario.has_backups and step.at % 2 < 1 else move_volume)(
            world, step
        )


@VOLUME_STEPS.add(weight=3)
async def change_copies(world, _step):
    """Give the claims another copy, or only one if each node already has one."""
    app = world.apps[MAIN_APP]
    copies = app.storage.copies % len(world.nodes) + 1
    async with world.owner(f"requests {copies} copies for {app.name}") as client:
        if app.storage.copies == 1:
            world.expect_moves()  # The node stops the pods to put their data into a disk image.
        app.storage = replace(app.storage, copies=copies)
        for claim in app.ledger.claims:
            annotations = {"edgekube.io/copies": str(copies), "edgekube.io/allow-conversion": "true"}
            patch = {"metadata": {"annotations": annotations}}
            await client.patch(PERSISTENT_VOLUME_CLAIMS, claim.key, patch)


@VOLUME_STEPS.add(weight=2)
async def remove_primary(world, step):
    await actions.remove_node(world, replace(step, nodes=(_writer(world),)))


@VOLUME_STEPS.add(weight=2)
async def drain_primary(world, step):
    await actions.drain(world, replace(step, nodes=(_writer(world),)))


@VOLUME_STEPS.add(weight=3)
async def restore_after_move(world, step):
    async with actions.restored_afterward(world):
        await move_volume(world, step)
        await asyncio.sleep(step.seconds)


@VOLUME_STEPS.add(weight=4)
async def restore_after_failover(world, step):
    """Restore the server while the old primary is still off. The new one may be unreachable by then."""
    async with asyncio.TaskGroup() as group, actions.restored_afterward(world):
        group.create_task(cut_power(world, _writer(world), FAILOVER_SECONDS + step.seconds))
        await asyncio.sleep(FAILOVER_SECONDS)
        if len(step.nodes) % 2:
            group.create_task(isolate_primary(world, step))


@VOLUME_STEPS.add(weight=2)
async def restore_after_new_claim(world, step):
    """Restore a snapshot in which a claim is missing or unbound, and apply the app's manifests again."""
    app = world.apps[LATE_APP]
    require(not app.runs and not app.replicas)
    if step.index % 2:
        async with world.owner(f"creates the claims of {app.name}"):
            await app.apply_claims()
    async with actions.restored_afterward(world):
        await actions.set_replicas(world, app, 1)
        await asyncio.sleep(30)
    await asyncio.sleep(step.seconds)
    await actions.set_replicas(world, app, 1)


@VOLUME_STEPS.add(weight=4)
async def primary_dies(world, step):
    await cut_power(world, _writer(world), FAILOVER_SECONDS + step.seconds)


@VOLUME_STEPS.add(weight=2)
async def standby_dies(world, step):
    await cut_power(world, _other(world, step), step.seconds)


@VOLUME_STEPS.add(weight=3)
async def isolate_primary(world, step):
    with on_nodes(world, [_writer(world)], "link"):
        await asyncio.sleep(60 + step.seconds)


@VOLUME_STEPS.add(weight=3)
async def lose_only_the_server(world, step):
    """Separate some nodes from the server, but not from the other nodes."""
    with on_nodes(world, {_writer(world), *step.nodes[2:]}, "server-link"):
        await asyncio.sleep(60 + step.seconds)


@VOLUME_STEPS.add(weight=3)
async def lose_only_the_peers(world, step):
    with on_nodes(world, [_writer(world)], "peer-link"):
        await asyncio.sleep(60 + step.seconds)


@VOLUME_STEPS.add(weight=2)
async def primary_dies_with_old_copy(world, step):
    """Let the copies fail for a long time first. The server may be off, so that it receives no report."""
    if period := world.apps[MAIN_APP].storage.idle_seconds:
        # Just before the app writes again, its copy is `current`.
        await asyncio.sleep(-(now() + 5) % (2 * period))
    seconds = FAILOVER_SECONDS + 2 * step.seconds
    async with asyncio.TaskGroup() as group:
        if len(step.nodes) % 2:
            group.create_task(stop_server(world, seconds + 2 * WRITE_BACK_SECONDS))
        with on_nodes(world, [_writer(world)], "peer-link"):
            await asyncio.sleep(seconds)
            await primary_dies(world, step)


@VOLUME_STEPS.add(weight=3)
async def boot_without_server(world, step):
    """Cut the power of the whole house. The server returns last."""
    cuts = (cut_power(world, name, 5 if name in step.nodes else 20) for name in world.nodes)
    await asyncio.gather(stop_server(world, 100 + step.seconds), *cuts)


@VOLUME_STEPS.add(weight=2)
async def primary_boots_without_server(world, step):
    """Boot a primary that reaches only its peers, at about the time of a failover."""
    with on_nodes(world, [_writer(world)], "server-link"):
        await cut_power(world, _writer(world), step.seconds)
        await asyncio.sleep(FAILOVER_SECONDS)


@VOLUME_STEPS.add(weight=3)
async def replace_disk(world, step):
    node = world.nodes[_writer(world) if len(step.nodes) % 2 else _other(world, step)]

    def erase():
        with on_nodes(world, [node.name], "blank-disk"):
            for app in world.apps.values():
                runs_elsewhere = any(run.node != node.name for run in app.working())
                for claim in app.ledger.claims:
                    in_use = claim.kept & claim.rows if runs_elsewhere else set()
                    claim.kept = claim.kept.difference(*claim.stored_on(node).values()) | in_use
            shutil.rmtree(node.storage, ignore_errors=True)

    await cut_power(world, node.name, step.seconds, while_off=erase)


# Only the examples use the following steps.


@VOLUME_STEPS.add(weight=0)
async def restore_first_volume_only(world, _step):
    """Interrupt the command after it has sent its first request."""
    first, second = _claims(world)
    # The owner has decided to restore both, so the checks must not accept volumes from different moments.
    second.decisions.append(Decision(action="Restore", at=now(), ended_at=now(), rows=frozenset()))
    await owner.request(world, first, action="Restore", together=[first.volume, second.volume])


@VOLUME_STEPS.add(weight=0)
async def lose_all_records_of_failover(world, step):
    """Lose the server's store and the new primary's data before the old primary returns."""
    async with asyncio.TaskGroup() as group, actions.restored_afterward(world, is_store_lost=True):
        group.create_task(cut_power(world, _writer(world), FAILOVER_SECONDS + 30))
        await asyncio.sleep(FAILOVER_SECONDS)
        await (replace_disk if len(step.nodes) % 2 else remove_primary)(world, step)
