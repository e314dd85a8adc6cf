"""The actions of the owner. An action with a lasting effect takes it back after `step.seconds`."""

import asyncio
import math
import time
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import msgspec

from edgekube.api.edge.staged_rollouts import abort_patch, pause_patch, pin_patch, promote_patch, resume_patch
from edgekube.api.errors import NotFound
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.edgekube_rollouts_v1 import ROLLOUT_POLICIES, STAGED_ROLLOUTS
from edgekube.api.resource import key_of
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.server.snapshots.restored_records import mark_restored
from tests.support.simulation.determinism import now
from tests.support.simulation.faults import (
    LONG_SECONDS,
    WRITE_BACK_SECONDS,
    long_absence,
    on_nodes,
    time_of_day,
)
from tests.support.simulation.manifests import RESTARTED_AT, site_of
from tests.support.simulation.scenario import StepKinds, require
from tests.support.simulation.versions import Behavior, Effect
from tests.support.simulation.volumes.owner import confirm_removal

ACTIONS = StepKinds()


def _has_policy(spec):
    return spec.policy is not None


@ACTIONS.add(weight=8, is_release=True)
async def update_image(world, step):
    await _release(world, step, "image", image_name=world.apps[step.app].image_name(step.index + 1))


@ACTIONS.add(weight=3, is_release=True)
async def update_during_absence(world, step):
    """Release a version that one node must catch up with later. A late failure begins while it is off."""
    if step.behavior.after:
        step = replace(step, behavior=replace(step.behavior, after=LONG_SECONDS // 2))
    async with asyncio.TaskGroup() as group:
        group.create_task(long_absence(world, step))
        await asyncio.sleep(2 * WRITE_BACK_SECONDS)
        await update_image(world, step)


@ACTIONS.add(weight=2, is_release=True)
async def update_env(world, step):
    await _release(world, step, "env")


@ACTIONS.add(weight=3, is_release=True)
async def push_tag_again(world, step):
    await _release(world, step, "image")


@ACTIONS.add(weight=2, is_release=True)
async def edit_config_map(world, step):
    await _release(world, step, "config")


@ACTIONS.add(weight=1, is_release=True)
async def edit_secret(world, step):
    await _release(world, step, "secret")


@ACTIONS.add(weight=2, is_release=True)
async def rename_config_map(world, step):
    await _release(world, step, "config", config_name=f"{step.app}-{step.index + 1}")


@ACTIONS.add(weight=2, is_release=True)
async def rename_secret(world, step):
    await _release(world, step, "secret", secret_name=f"{step.app}-{step.index + 1}")


@ACTIONS.add(weight=16, applies_to=lambda app: app.kind == "DaemonSet" and app.policy)
async def edit_override(world, step):
    """Set a value for one node, or for its site."""
    app = world.apps[step.app]
    scope = step.node if len(step.nodes) % 2 else site_of(step.node)
    is_good = step.behavior.effect is Effect.MISSING or step.index % 2
    part = app.new_part("local", step.index + 1, Behavior() if is_good else step.behavior)
    async with world.owner(f"gives {scope} the override {part} ({part.behavior})"):
        await app.upgrade(replace(app.release, overrides=app.release.overrides | {scope: part}))


async def _release(world, step, field, **names):
    app = world.apps[step.app]
    if step.behavior.effect is Effect.MISSING:
        # Any kind of release can contain a mistyped tag.
        field = "image"
        names["image_name"] = app.image_name(step.index + 1)
    part = app.new_part(field, step.index + 1, step.behavior)
    async with world.owner(f"{step.kind}: {part} ({part.behavior})"):
        version = app.release.version._replace(**{field: part})
        await app.upgrade(replace(app.release, version=version, **names))
    world.counts["version", part.behavior.category] += 1


@ACTIONS.add(weight=3)
async def helm_rollback(world, step):
    """Apply the previous release again, as `helm rollback` does."""
    app = world.apps[step.app]
    async with world.owner(f"returns to the previous release of {app.name}"):
        require(len(app.releases) > 1)
        previous = app.releases[-2]
        require(previous.version.image.behavior.effect is not Effect.MISSING)
        await app.upgrade(previous)


@ACTIONS.add(weight=3, applies_to=_has_policy)
async def undo(world, step):
    """Restore the template of the last other stable revision, and correct the other objects later."""
    app = world.apps[step.app]
    async with world.owner(f"restores the previous pod template of {app.name}"):
        earlier = [each for each in app.completed.values() if each[1] != app.workload.spec.template]
        require(earlier)
        await app.restore_template(*earlier[-1])
    await asyncio.sleep(step.seconds)
    async with world.owner(f"corrects the tag and the settings of {app.name}"):
        await app.publish()


@ACTIONS.add(weight=2, is_release=True)
async def release_twice(world, step):
    """Take a release back, and apply it again later, as a second `helm upgrade --atomic` does."""
    app = world.apps[step.app]
    await update_image(world, step)
    release = app.release
    await asyncio.sleep(step.seconds)
    await helm_rollback(world, step)
    await asyncio.sleep(step.seconds)
    async with world.owner(f"releases {release.version} again"):
        if release.version.image.behavior.effect is Effect.MISSING:
            # If the owner has pushed the tag since, it names that image instead.
            images = {each.version.image for each in app.releases if each.image_name == release.image_name}
            require(images == {release.version.image})
        await app.upgrade(release)


@ACTIONS.add(weight=2)
async def restart(world, step):
    """Do what `kubectl rollout restart` does."""
    app = world.apps[step.app]
    metadata = {"annotations": {RESTARTED_AT: str(step.index)}}
    async with world.owner(f"restarts {app.name}") as client:
        app.attempt_at = now()
        app.revised_at = now()
        await app.publish()
        await client.patch(app.resource, app.key, {"spec": {"template": {"metadata": metadata}}})


@ACTIONS.add(weight=3, applies_to=lambda app: app.kind != "DaemonSet" and "volume" not in app.traits)
async def scale(world, step):
    app = world.apps[step.app]
    await set_replicas(world, app, min(len(step.nodes), len(world.hosts(app))))


@ACTIONS.add(weight=3, applies_to=lambda app: app.kind != "DaemonSet")
async def scale_to_zero(world, step):
    """Stop an app for maintenance, which often includes an update."""
    app = world.apps[step.app]
    await set_replicas(world, app, 0)
    await asyncio.sleep(20)
    if step.index % 3:
        await update_image(world, step)
    await asyncio.sleep(step.seconds)
    await set_replicas(world, app, min(app.spec.replicas, len(world.hosts(app))))


async def set_replicas(world, app, replicas):
    async with world.owner(f"scales {app.name} to {replicas}") as client:
        world.expect_moves()
        if not app.replicas:
            app.revived_at = now()
        app.replicas = replicas
        if replicas:
            await app.apply_claims()
        await client.patch(app.resource, app.key, {"spec": {"replicas": replicas}})


@ACTIONS.add(weight=2)
async def delete_pods(world, step):
    await _delete_pods(world, step.node, [world.apps[step.app]])


async def _delete_pods(world, node, apps):
    async with world.owner(f"deletes the pods of {[app.name for app in apps]} on {node}") as client:
        world.expect_moves()
        for pod in [pod for app in apps for pod in world.server.pods(app.name) if pod.spec.node_name == node]:
            with suppress(NotFound):
                await client.delete(core.PODS, key_of(pod))


@ACTIONS.add(weight=2)
async def cordon(world, step):
    async with _restricted(world, step.node, "cordon"):
        await asyncio.sleep(60 + step.seconds)


@ACTIONS.add(weight=2)
async def taint(world, step):
    async with _restricted(world, step.node, "taint"):
        await asyncio.sleep(60 + step.seconds)


@ACTIONS.add(weight=2)
async def drain(world, step):
    async with _restricted(world, step.node, "cordon"):
        apps = [app for app in world.apps.values() if app.spec.kind != "DaemonSet"]
        await _delete_pods(world, step.node, apps)
        await asyncio.sleep(step.seconds)


@asynccontextmanager
async def _restricted(world, name, restriction):
    node = world.nodes[name]
    async with world.owner(f"puts a {restriction} on {name}"):
        require(restriction not in node.restrictions and not node.is_removed)
        node.restrictions[restriction] = now()
        await world.configure_node(node)
    with node.fault("restricted"):
        yield
        async with world.owner(f"removes the {restriction} from {name}"):
            del node.restrictions[restriction]
            await world.configure_node(node)


@ACTIONS.add(weight=2)
async def remove_node(world, step):
    node = world.nodes[step.node]
    async with world.owner(f"switches {node.name} off and removes it"):
        require(not node.faults["power"] and all(len(world.hosts(app)) > 1 for app in world.apps.values()))
        world.expect_moves()
        confirm_removal(world, node)
        node.is_removed = True
        await node.power_off()
        await world.configure_node(node)


@ACTIONS.add(weight=2, applies_to=_has_policy)
async def pause(world, step):
    app = world.apps[step.app]
    async with world.owner(f"pauses {app.name}") as client:
        require(app.rollout)
        await client.patch(STAGED_ROLLOUTS, app.rollout_key, pause_patch())
        app.was_held = True
        app.paused_at = min(app.paused_at, now())
    await asyncio.sleep(step.seconds)
    await resume(world, step)


@ACTIONS.add(weight=1, applies_to=_has_policy)
async def resume(world, step):
    app = world.apps[step.app]
    async with world.owner(f"resumes {app.name}") as client:
        require(app.rollout)
        app.attempt_at = now()
        app.revised_at = now()
        app.paused_at = math.inf
        app.is_aborted = False
        await client.patch(STAGED_ROLLOUTS, app.rollout_key, resume_patch(app.rollout))


@ACTIONS.add(weight=2, applies_to=_has_policy)
async def abort(world, step):
    app = world.apps[step.app]
    async with world.owner(f"aborts the rollout of {app.name}") as client:
        require(app.rollout and app.rollout.status.phase not in {"Complete", "RolledBack"})
        app.paused_at = math.inf
        app.is_aborted = True
        app.aborted_at = now()
        app.was_held = True
        await client.patch(STAGED_ROLLOUTS, app.rollout_key, abort_patch(app.rollout))


@ACTIONS.add(weight=2, applies_to=_has_policy)
async def promote(world, step):
    app = world.apps[step.app]
    async with world.owner(f"promotes the rollout of {app.name}") as client:
        require(app.rollout and app.rollout.status.phase not in {"Complete", "RolledBack"})
        app.paused_at = math.inf
        # The rollout may still be that of the previous release.
        app.promoted.update(*app.desired_versions(), *(each.parts for each in app.releases[-2:]))
        await client.patch(STAGED_ROLLOUTS, app.rollout_key, promote_patch(app.rollout))


@ACTIONS.add(weight=2, applies_to=_has_policy)
async def pin(world, step):
    """Pin a node to the stable revision."""
    app = world.apps[step.app]
    async with world.owner(f"pins {app.name} on {step.node}") as client:
        require(app.rollout and app.rollout.status.stable_revision == app.completed_revision)
        require(app.stable.is_good and app.bound_pods(step.node) and step.node not in app.pins)
        app.pins[step.node] = (now(), app.stable)
        app.attempt_at = now()
        await client.patch(STAGED_ROLLOUTS, app.rollout_key, pin_patch(step.node, app.completed_revision))
    with world.nodes[step.node].fault("restricted"):
        await asyncio.sleep(60 + step.seconds)
        async with world.owner(f"unpins {app.name} on {step.node}") as client:
            app.pins.pop(step.node, None)
            app.attempt_at = now()
            await client.patch(STAGED_ROLLOUTS, app.rollout_key, pin_patch(step.node, None))


@ACTIONS.add(weight=4, applies_to=_has_policy)
async def close_window(world, step):
    app = world.apps[step.app]
    await set_window(world, app, minutes=2 + step.seconds // 60)
    await asyncio.sleep(app.window_closed[1] - now())


async def set_window(world, app, *, minutes):
    """Set a maintenance window that opens in a few minutes."""
    async with world.owner(f"closes the maintenance window of {app.name} for {minutes} minutes") as client:
        app.was_held = True
        window = {"hours": f"{time_of_day(minutes)}-23:00"}
        await client.patch(ROLLOUT_POLICIES, app.key, {"spec": {"maintenanceWindow": window}})
        app.window_closed = (now(), now() + minutes * 60 - time.time() % 60)


@ACTIONS.add(weight=2)
async def restore_server(world, step):
    async with restored_afterward(world):
        await asyncio.sleep(step.seconds)


@asynccontextmanager
async def restored_afterward(world, *, is_store_lost=False):
    """Take a snapshot, and restore it after a block. The owner accepts the loss of the newer releases."""
    server = world.server
    async with world.owner("takes a snapshot of the server"):
        snapshot = await server.store.list("")
        saved = [(app, app.release, app.replicas, app.stable, app.is_aborted) for app in world.apps.values()]
        storages = {app: app.storage for app in world.apps.values()}
        opens_at = {app.name: app.window_closed[1] for app in world.apps.values()}
        unbound = [claim for app in world.apps.values() for claim in app.ledger.claims if not claim.volume]
    yield
    async with world.owner("has restored the snapshot"):
        with on_nodes(world, world.nodes, "server"), on_nodes(world, world.nodes, "restore"):
            await server.halt()
            await asyncio.sleep(5)
            world.expect_moves()
            for app, release, replicas, stable, is_aborted in saved:
                app.releases.append(release)
                app.revised_at = now()
                app.replicas = replicas
                app.stable = stable
                app.storage = storages[app]
                app.completed.clear()
                app.pins.clear()
                app.is_aborted = is_aborted
                app.paused_at = math.inf
                app.window_closed = (math.inf, max(app.window_closed[1], opens_at[app.name]))
            for claim in unbound:
                if not claim.kept:
                    # A fault has destroyed all of the data, and the owner now discards its only record.
                    claim.rows.clear()
            # Half of the restores are on a new card, which lacks the replaced store.
            previous = (await server.store.list("")).records if int(now()) % 2 and not is_store_lost else ()
            marked = mark_restored(snapshot.records, previous=previous)
            jump = int(now()) * 10**9
            records = [msgspec.structs.replace(each, revision=each.revision + jump) for each in marked]
            await server.boot_from(MemoryStore(records))
            for node in world.nodes.values():
                await world.configure_node(node)
            for app in world.apps.values():
                if app.rollout:
                    await server.client.patch(
                        STAGED_ROLLOUTS, app.rollout_key, {"spec": {"paused": None, "pins": None}}
                    )
