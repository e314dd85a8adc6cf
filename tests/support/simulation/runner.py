"""Runs one scenario in five phases, while the oracle checks the invariants.

1. The apps are installed.
2. The steps are performed, until the last fault has ended.
3. Each app must recover by itself, or the list of problems must name it. So must each machine.
4. The owner releases a good version. It must reach every node, and the list of problems must become empty.
5. Each volume must have recent copies and a recent backup.
"""

import asyncio
import hashlib
import logging
import os
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

from edgekube.agent.kubelet.eviction import image_garbage_collection
from edgekube.api.errors import NotFound
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.edgekube_rollouts_v1 import ROLLOUT_POLICIES
from edgekube.api.resource import key_of
from edgekube.testing import transport
from tests.support.simulation import evidence, manifests
from tests.support.simulation.actions import ACTIONS, set_replicas, set_window
from tests.support.simulation.determinism import now
from tests.support.simulation.faults import FAULTS
from tests.support.simulation.host_changes import recovery
from tests.support.simulation.host_changes.steps import HOST_STEPS
from tests.support.simulation.invariants import CHECK_SECONDS
from tests.support.simulation.oracle import Oracle
from tests.support.simulation.scenario import NotApplicable
from tests.support.simulation.volumes import backups, host, lan, owner
from tests.support.simulation.volumes.invariants import missing_protection
from tests.support.simulation.volumes.steps import VOLUME_STEPS
from tests.support.simulation.world import World

STEP_GROUPS = {"action": ACTIONS, "fault": FAULTS, "volume step": VOLUME_STEPS, "host step": HOST_STEPS}
RESUME_SECONDS = 1500
"""The bound for recovery. It covers all soaks, and several of the five-minute delays of Kubernetes."""


@dataclass(frozen=True, kw_only=True)
class Result:
    violations: dict[str, tuple[float, str]]
    history: list[tuple[float, str]] = field(default_factory=list)
    counts: Counter = field(default_factory=Counter)
    virtual_seconds: float = 0.0
    fingerprint: str = ""
    """A hash of the history, and of the time and topic of every MQTT message."""


async def simulate(scenario, folder, *, records, is_verbose=False):
    """Run a scenario until the end of the first phase in which an invariant is violated."""
    world = World(scenario, folder, records)
    oracle = Oracle(world, is_verbose=is_verbose)
    logging.basicConfig(handlers=[oracle], level=oracle.level, force=True)
    transport.RECONNECT_SECONDS = 3.0
    # With the real period of five minutes, a collection would rarely happen during a short soak.
    image_garbage_collection.PERIOD_SECONDS = 40.0
    os.fsync = world.page_cache.fsync
    os.fdatasync = world.page_cache.fsync
    host.install(world)
    lan.install(world)
    backups.install()
    trace = hashlib.sha256()
    world.server.broker.taps.append(lambda _, message: trace.update(f"{now()} {message.topic}".encode()))
    await world.start()
    world.start_task(owner.follow_remedies(world))
    async with asyncio.TaskGroup() as group:
        checking = group.create_task(oracle.run())
        for phase in (
            _wait_for_apps,
            _perform_steps,
            _wait_for_hosts,
            _wait_for_recovery,
            _release_good_versions,
            _wait_for_protection,
        ):
            if not oracle.violations:
                await phase(world, oracle)
        checking.cancel()
    for part in (world, world.server, *world.nodes.values()):
        for task in part.tasks:
            if task.done() and not task.cancelled():
                task.result()
    trace.update(repr(world.history).encode())
    return Result(
        violations=oracle.violations,
        history=world.history,
        counts=world.counts,
        virtual_seconds=now(),
        fingerprint=trace.hexdigest()[:16],
    )


async def _wait_for_apps(world, oracle):
    for app in world.apps.values():
        world.counts[
            "app", f"{app.spec.kind} {app.spec.strategy}{'' if app.policy else ' without policy'}"
        ] += 1
    if not await _eventually(
        oracle, lambda: all(_is_done(world, app) for app in world.apps.values()), hold=12
    ):
        oracle.fail("apps_start", "The first version has not started everywhere.")


async def _perform_steps(world, oracle):
    async def perform(step):
        await asyncio.sleep(step.at)
        oracle.check()
        if world.fleet and step.kind in FAULTS:
            world.fleet.disturb()
        group = next(name for name, kinds in STEP_GROUPS.items() if step.kind in kinds)
        try:
            await STEP_GROUPS[group][step.kind].perform(world, step)
        except NotApplicable:
            if world.scenario.name:
                oracle.fail("example_runs_its_steps", f"The step {step.kind} did not apply.")
            return
        world.counts[group, step.kind] += 1

    await asyncio.gather(*map(perform, world.scenario.steps))


async def _wait_for_hosts(world, oracle):
    if world.fleet and world.fleet.submitted_at:
        failure = await recovery.find_failure(world, partial(_eventually, oracle))
        if failure and not oracle.violations:
            oracle.fail("host_changes_resume", failure)


async def _wait_for_recovery(world, oracle):
    world.record("All faults have ended.")
    for app in world.apps.values():
        if not await _eventually(oracle, lambda app=app: _has_settled(world, app), hold=20):
            running = [f"{run.node}={run.version}" for run in app.working()]
            oracle.fail(
                "everything_resumes", f"{app.name} should run {app.release.version}, but runs {running}."
            )


def _is_done(world, app):
    is_complete = app.policy is None or (app.rollout and app.rollout.status.phase == "Complete")
    return is_complete and evidence.is_up_to_date(world, app)


def _is_rolled_back(world, app):
    is_whole = len(app.working()) == evidence.desired_count(world, app)
    return is_whole and app.rollout and app.rollout.status.phase == "RolledBack"


def _has_settled(world, app):
    """Return whether an app runs the owner's release, or has a good reason not to."""
    if _is_done(world, app):
        return True
    is_reported = evidence.is_reported(world, app)
    if app.spec.kind != "DaemonSet" and not app.replicas and not is_reported:
        return evidence.is_up_to_date(world, app)  # A rollout waits until the app is scaled up.
    if _is_rolled_back(world, app):
        # A node that a version has disconnected until its next boot cannot receive the rollback.
        runs = [run for run in app.working() if world.nodes[run.node].is_reachable]
        is_stable = all(
            set(run.version) <= app.accepted or (is_reported and _has_failed_to_go_back(app, run))
            for run in runs
        )
        # A pod with data keeps a superseded revision that works, unless the owner aborts the rollout.
        is_stable |= (
            app.has("volume")
            and all(
                run.version != each.version_on(run.node)
                for run in runs
                for each in (app.release, *app.rolled_back.values())
            )
            and not app.is_aborted
        )
        return is_stable and (is_reported or app.is_aborted)
    # Any other problem may be temporary. It counts only after the other invariants have had time to fail.
    failures = filter(None, (evidence.ongoing_failure(app, node) for node in world.nodes))
    awaits_rollback = app.policy and any(run.culprit not in app.accepted for run in failures)
    patience = 150 + (app.policy.ready_timeout if awaits_rollback else 0)
    return world.duration(("reported", app.name), is_reported) > patience and _needs_owner(world, app)


def _has_failed_to_go_back(app, run):
    """Return whether a node keeps a working version because a stable one has since failed its trial there."""
    runs = [each for each in app.runs if each.node == run.node]
    since = next(each.started_at for each in runs if each.version == run.version)
    return any(each.culprit and set(each.version) <= app.accepted for each in runs if each.started_at > since)


def _needs_owner(world, app):
    reasons = {each.reason for each in world.server.problems() if each.subject.name == app.name}
    if evidence.has_renamed_settings(app) and app.policy is None and "UpdateBlockedByPod" in reasons:
        # As in Kubernetes, a StatefulSet without a policy waits for a pod whose settings were deleted.
        return True
    return evidence.has_bad_release(world) or evidence.has_evicted(world) or _lacks_nodes(world, app)


def _lacks_nodes(world, app):
    needed = evidence.desired_count(world, app)
    if app.spec.strategy == "ordered" and app.has("host-port"):
        # As in Kubernetes, a surplus pod keeps its port until the pods with lower ordinals are ready.
        needed = max(needed, len(world.server.pods(app.name)))
    return len(world.hosts(app)) < needed


async def _release_good_versions(world, oracle):
    apps = world.apps.values()
    # A whole rollout doubles the cost of a run, and the steps often cover one that follows a clean rollback.
    if world.scenario.seed % 4 and all(_is_rolled_back(world, app) and app.stable.is_good for app in apps):
        return
    for app in apps:
        await _repair(world, app)
    for node in world.nodes.values():
        node.make_immune()
    if not await _eventually(oracle, lambda: all(_is_done(world, app) for app in apps), hold=4):
        running = [f"{run.node}={run.version}" for app in apps for run in app.working()]
        oracle.fail("good_version_reaches_every_node", f"The working containers are {running}.")
    elif not await _eventually(oracle, lambda: not _avoidable_problems(world), hold=4):
        problems = [f"{each.reason}: {each.message}" for each in _avoidable_problems(world)]
        oracle.fail("healthy_cluster_has_no_problem", f"The list still has {problems}.")


def _avoidable_problems(world):
    """Return all problems, except the lack of copies for which the cluster really has too few nodes."""
    short = {
        name
        for app in world.apps.values()
        for name in app.spec.claims
        if len(world.hosts(app)) < app.storage.copies
    }
    return [
        each
        for each in world.server.problems()
        if each.reason != "CopyMissing" or each.subject.name not in short
    ]


async def _wait_for_protection(world, oracle):
    for node in world.nodes.values():
        node.make_immune()
    if not await _eventually(oracle, lambda: not any(missing_protection(world)), hold=1):
        oracle.fail("protection_resumes", " ".join(missing_protection(world)))


async def _repair(world, app):
    lacks_nodes = _lacks_nodes(world, app)
    if lacks_nodes or not app.replicas:
        # A restore may have removed an app that a step had started, and its data waits for a pod.
        replicas = max(app.spec.replicas, 1 if app.runs else 0)
        await set_replicas(world, app, min(replicas, len(world.hosts(app))))
        if app.policy is None and app.spec.kind == "StatefulSet":
            await asyncio.sleep(1)  # The owner must see the new pods to delete the broken ones.
    if app.policy and not app.working():
        # An outage is usually noticed during business hours.
        await set_window(world, app, minutes=3)
    async with world.owner(f"releases a good version of {app.name}") as client:
        if app.policy and app.policy.canary and world.nodes[app.policy.canary].is_removed:
            spec = manifests.policy_spec(replace(app.policy, canary=""))
            await client.patch(ROLLOUT_POLICIES, app.key, {"spec": spec})
        needs_release = lacks_nodes or _has_override_without_node(world, app)
        if _is_done(world, app) and evidence.is_release_good(app) and not needs_release:
            await app.publish()
            return
        pods = world.server.pods(app.name)
        app.is_aborted = False
        await app.upgrade(
            replace(
                app.release, version=app.good_version("F"), image_name=app.image_name("final"), overrides={}
            )
        )
        if (app.policy is None or lacks_nodes) and app.spec.kind == "StatefulSet":
            # As in Kubernetes, a StatefulSet waits for its broken pods until the owner deletes them.
            world.expect_moves()
            for pod in pods:
                with suppress(NotFound):
                    await client.delete(core.PODS, key_of(pod))


def _has_override_without_node(world, app):
    """Return whether the owner has removed all nodes of an override, which is then rightly reported."""
    names = [node.name for node in world.nodes.values() if not node.is_removed]
    return bool(app.release.overrides.keys() - {*names, *map(manifests.site_of, names)})


async def _eventually(oracle, condition, *, hold):
    """Return whether a condition became true in time, and stayed true for `hold` seconds."""
    deadline = now() + RESUME_SECONDS
    false_at = now()
    while now() < deadline:
        await asyncio.sleep(CHECK_SECONDS)
        if not condition():
            false_at = now()
        if now() - false_at >= hold or oracle.has_seen_enough:
            return True
    return False
