"""The owner's commands for the machines, and the faults that are timed to hit a change."""

import asyncio
from contextlib import suppress
from dataclasses import replace

from edgekube.api.edge.host_changes import PACKAGE, SETTINGS, UPDATES
from edgekube.api.edge.staged_rollouts import abort_patch, resume_patch
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.kinds.edgekube_rollouts_v1 import ROLLOUT_POLICIES, STAGED_ROLLOUTS
from edgekube.api.resource import Key
from edgekube.install.host_changes.manifests import EXCLUSION_LABEL
from tests.support.simulation.determinism import now
from tests.support.simulation.faults import cut_power, full_disk
from tests.support.simulation.host_changes.fleet import FINAL_PHASES, KEY, ROLLOUT_KEY
from tests.support.simulation.host_changes.machine import STATES, Flaw
from tests.support.simulation.scenario import NotApplicable, StepKinds, require
from tests.support.simulation.versions import DISCONNECTING, Effect

HOST_STEPS = StepKinds()
SETTING_KEYS = ("max-pods", "server")
ABSENCES = (
    (SETTINGS, PACKAGE),
    (SETTINGS, SETTINGS),
    (UPDATES, PACKAGE),
    (PACKAGE, SETTINGS),
    (PACKAGE, PACKAGE),
)
"""The kind of the change that a node misses, and that of the next one."""
WAIT_SECONDS = 240


def _flaw(behavior):
    if behavior.after:
        return Flaw.FAILS_AT_BOOT
    if behavior.effect in DISCONNECTING:
        return Flaw.DISCONNECTS
    return {Effect.GOOD: Flaw.NONE, Effect.MISSING: Flaw.REFUSED}.get(behavior.effect, Flaw.FAILS_GATE)


async def _wait_for(find):
    """Return the first true result of `find`, or skip the step."""
    deadline = now() + WAIT_SECONDS
    while not (found := find()):
        require(now() < deadline)
        await asyncio.sleep(1)
    return found


async def _machine_before_reboot(world):
    """Return a machine that has installed its security updates, but has not rebooted yet."""
    machine, *_ = await _wait_for(lambda: [each for each in world.fleet.machines if each.needs_reboot])
    return machine


@HOST_STEPS.add(weight=3, is_release=True)
async def upgrade_hosts(world, step):
    await world.fleet.submit(PACKAGE, flaw=_flaw(step.behavior), affected=step.behavior.nodes)


@HOST_STEPS.add(weight=3, is_release=True)
async def configure_hosts(world, step):
    await world.fleet.submit(
        SETTINGS,
        flaw=_flaw(step.behavior),
        affected=step.behavior.nodes,
        nodes=step.nodes if step.index % 3 == 2 else (),
        keys=[SETTING_KEYS[step.index % 2]],
    )


@HOST_STEPS.add(weight=3, is_release=True)
async def patch_hosts(world, step):
    flaw = Flaw.FAILS_GATE if _flaw(step.behavior) is Flaw.FAILS_GATE else Flaw.NONE
    await world.fleet.submit(UPDATES, flaw=flaw, affected=step.behavior.nodes)


@HOST_STEPS.add(weight=3, is_release=True)
async def change_hosts_during_absence(world, step):
    """Make a node miss a good change, and return for the next one. It may have no carrier yet."""
    node = world.nodes[step.node]
    world.fleet.disturb()
    node.is_unplugged = True
    absence = world.start_task(cut_power(world, node.name, 5))
    await asyncio.sleep(20 + world.scenario.detection_seconds)
    missed, following = ABSENCES[int(step.at) % len(ABSENCES)]
    with suppress(NotApplicable):
        await world.fleet.submit(missed, keys=SETTING_KEYS)
        await world.fleet.submit(
            following, flaw=_flaw(step.behavior), affected=step.behavior.nodes, keys=SETTING_KEYS[:1]
        )
    node.is_unplugged = False
    await absence


@HOST_STEPS.add(weight=5)
async def power_cut_during_change(world, step):
    state = STATES[int(step.at) % len(STATES)]
    machine, *_ = await _wait_for(lambda: [each for each in world.fleet.machines if each.state == state])
    world.fleet.disturb()
    world.counts["interrupted state", state] += 1
    await cut_power(world, machine.name, step.seconds)


@HOST_STEPS.add(weight=3)
async def abort_host_change(world, _step):
    fleet = world.fleet
    async with world.owner("aborts the host change") as client:
        require(fleet.phase not in {"", *FINAL_PHASES})
        fleet.disturb()
        fleet.aborted_at = now()
        await client.patch(STAGED_ROLLOUTS, ROLLOUT_KEY, abort_patch(fleet.rollout))


@HOST_STEPS.add(weight=2)
async def resume_host_change(world, _step):
    fleet = world.fleet
    await _wait_for(lambda: fleet.phase in {"RolledBack", "Blocked"})
    async with world.owner("resumes the host change") as client:
        fleet.attempts.append(now())
        await client.patch(STAGED_ROLLOUTS, ROLLOUT_KEY, resume_patch(fleet.rollout))


@HOST_STEPS.add(weight=2)
async def abort_after_success(world, step):
    """Withdraw a change as soon as a node has it, together with everything that it had missed."""
    fleet = world.fleet
    node = world.nodes[step.node]
    await _wait_for(
        lambda: fleet.phase and fleet.surplus(node) and world.duration(step, not node.is_changing) > 10
    )
    await abort_host_change(world, step)


@HOST_STEPS.add(weight=0)
async def join_after_updates(world, step):
    """Give a node its first carrier when security updates are already stable."""

    async def label(value):
        async with world.owner(f"sets {EXCLUSION_LABEL}={value} on {step.node}") as client:
            await client.patch(NODES, Key("", step.node), {"metadata": {"labels": {EXCLUSION_LABEL: value}}})

    fleet = world.fleet
    await label("true")
    fleet.machines.remove(world.nodes[step.node])
    await fleet.submit(UPDATES)
    await _wait_for(lambda: fleet.phase == "Complete" and fleet.stable.changes)
    fleet.disturb()
    await cut_power(world, step.node, 5)
    world.nodes[step.node].flaws = dict.fromkeys(fleet.submitted_at, _flaw(step.behavior))
    fleet.machines.append(world.nodes[step.node])
    await label(None)


@HOST_STEPS.add(weight=0)
async def choose_other_canary(world, step):
    """Make the first wave select another node, while its canary waits for the reboot after its updates."""
    await _machine_before_reboot(world)
    waves = [{"name": "canary", "nodes": 1, "nodeSelector": {"matchLabels": {"canary": "true"}}}]
    async with world.owner(f"chooses {step.node} as the canary") as client:
        await client.patch(NODES, Key("", step.node), {"metadata": {"labels": {"canary": "true"}}})
        await client.patch(ROLLOUT_POLICIES, KEY, {"spec": {"waves": waves}})


@HOST_STEPS.add(weight=0)
async def fill_disk_of_canary(world, step):
    """Evict the carrier of a canary that waits for the reboot after its updates."""
    canary = await _machine_before_reboot(world)
    world.fleet.disturb()
    await full_disk(world, replace(step, nodes=(canary.name,)))
