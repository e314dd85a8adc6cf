"""The promises, as checks of what the fake machines really run.

A status or a list of problems is only ever the claim that is checked. Each invariant yields one sentence for
each violation. It must allow everything that a correct cluster cannot avoid, as its comments explain.
The checks after the last fault are in `runner`.
"""

import base64
import math
from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple

from edgekube.lib.clock import parse_time
from tests.support.simulation import evidence
from tests.support.simulation.determinism import START_TIME, now
from tests.support.simulation.evidence import OUTAGES, REACTION_SECONDS, calm_since
from tests.support.simulation.manifests import site_of
from tests.support.simulation.nodes import DAMAGED, received_version
from tests.support.simulation.versions import DISCONNECTING, Effect

CHECK_SECONDS = 2
UNDO_SECONDS = 60
REPORT_SECONDS = 120
BOOT_SECONDS = 40
CRASH_SECONDS = 30
"""The time for which a pod must keep crashing before the server gives up its revision."""


class When(Enum):
    PERIODICALLY = auto()
    CONTAINER_STARTED = auto()
    """The invariant also receives the new run."""
    ROLLOUT_COMPLETED = auto()
    """The invariant also receives a new part of the version that the server reports as stable."""
    DISKS_READ = auto()
    """The invariant also receives a claim, and the result of its `stored_on` for each node."""
    HOSTS_READ = auto()
    """The invariant receives the `Fleet` instead of an app."""


class Invariant(NamedTuple):
    check: Callable
    when: When
    needs_policy: bool


INVARIANTS = []


def invariant(when, *, needs_policy=False):
    def register(check):
        INVARIANTS.append(Invariant(check, when, needs_policy))
        return check

    return register


# Secrets and volumes reach only the nodes that may run their pod.


@invariant(When.PERIODICALLY)
def secret_reaches_only_allowed_nodes(world, app):
    for node in world.nodes.values():
        since = _forbidden_since(app, node)
        for secret in node.link.cache.secrets if since < now() else ():
            part = app.parts.get(base64.b64decode(secret.data.get("secret", "")).decode())
            # Without a policy, the pods that are already on the node receive new contents of their Secret.
            names = {each.secret_name for each in app.releases if each.version.secret == part}
            first = next((each.version.secret for each in app.releases if each.secret_name in names), None)
            if app.policy and part:
                first = part
            if first and app.released_at[first] > since:
                yield f"{node.name} has received {part}, although it may not get new pods."


@invariant(When.PERIODICALLY, needs_policy=True)
def override_reaches_only_its_nodes(world, app):
    scopes = {part: scope for each in app.releases for scope, part in each.overrides.items()}
    for node in world.nodes.values() if scopes else ():
        for secret in node.link.cache.secrets:
            part = app.parts.get(base64.b64decode(secret.data.get("local", "")).decode())
            if part in scopes and scopes[part] not in {node.name, site_of(node.name)}:
                yield f"{node.name} has received {part}, which is meant for {scopes[part]}."


@invariant(When.CONTAINER_STARTED)
def new_pod_obeys_the_scheduler(world, app, run):
    since = _forbidden_since(app, world.nodes[run.node])
    earlier = [each for each in app.runs if each.node == run.node and each.started_at < run.started_at]
    is_known = any(each.pod_uid == run.pod_uid or each.version == run.version for each in earlier)
    pod = next((each for each in world.server.pods() if each.metadata.uid == run.pod_uid), None)
    if pod and not is_known and parse_time(pod.metadata.creation_timestamp) - START_TIME > since:
        yield f"{run.node} runs a new pod, although it is cordoned, tainted or not selected."


def _forbidden_since(app, node):
    if not app.selects(node.name):
        return -math.inf
    kinds = ("taint",) if app.spec.kind == "DaemonSet" else ("taint", "cordon")
    return max(min(node.restrictions.get(kind, math.inf) for kind in kinds), node.last_fault("restore")) + 1


@invariant(When.CONTAINER_STARTED)
def exclusive_volume_has_one_user(world, app, run):
    if app.has("volume") and not app.has("shared-volume"):
        # A restored server does not know the pods that are newer than its snapshot.
        nodes = [run.node] if world.nodes[run.node].last_fault("restore") > 0 else world.nodes
        for other in app.runs:
            if other.started_at < run.started_at < other.ended_at and other.node in nodes:
                yield f"Pods on {other.node} and {run.node} use a ReadWriteOncePod volume."


# "Everything is all right" is true.


@invariant(When.PERIODICALLY)
def outage_is_reported(world, app):
    for node in world.hosts(app):
        is_down = not (node.is_reachable and app.working(node.name)) and app.bound_pods(node.name)
        is_hidden = is_down and world.server.is_up and not evidence.is_reported(world, app)
        if world.duration(("hidden", app.name, node.name, app.attempt_at), is_hidden) > REPORT_SECONDS:
            yield f"The app has been down or unreachable on {node.name} for two minutes without a problem."


@invariant(When.PERIODICALLY)
def missing_pods_are_reported(world, app):
    is_tainted = any(node.restrictions for node in world.hosts(app))
    desired = 0 if is_tainted and app.spec.kind == "DaemonSet" else evidence.desired_count(world, app)
    is_hidden = len(app.working()) < desired and world.server.is_up and not evidence.is_reported(world, app)
    if world.duration(("missing", app.name, app.attempt_at), is_hidden) > REPORT_SECONDS:
        yield f"Fewer than {desired} pods have worked for two minutes without a problem."


@invariant(When.PERIODICALLY)
def good_update_raises_no_problem(world, app):
    is_held = app.was_held or app.moved_at > 0 or any(node.has_had_fault for node in world.nodes.values())
    if not is_held and not evidence.has_bad_release(world):
        problems = [each for each in world.server.problems() if app.name in each.subject.name]
        problems = [each for each in problems if not evidence.names_moved_tag(world, app, each.message)]
        if app.storage and len(world.hosts(app)) < app.storage.copies:
            problems = [each for each in problems if each.reason != "CopyMissing"]
        if not app.is_published:
            # After an undo, the pods really differ from the owner's tag or settings.
            problems = [each for each in problems if each.reason != "ConfigDiffers"]
            if any(each.overrides and each.secret_name != app.release.secret_name for each in app.releases):
                # The overrides still name the Secret of the undone release.
                problems = [each for each in problems if each.reason != "OverrideUnused"]
        if world.duration(("alarm", app.name), problems) > REACTION_SECONDS:
            yield f"Nothing has gone wrong, but the list has {problems[0].reason}: {problems[0].message}"


@invariant(When.PERIODICALLY, needs_policy=True)
def kubectl_reports_success_after_the_soak(_world, app):
    workload = app.workload
    if app.spec.kind != "Deployment" or workload is None or not app.stable.is_good:
        return
    status = workload.status
    counts = {app.replicas, status.replicas, status.updated_replicas, status.available_replicas}
    if status.observed_generation == workload.metadata.generation and len(counts) == 1:
        for part in app.release.parts - app.accepted - app.promoted:
            is_tested = evidence.soaked_nodes(app, part) or evidence.harmed_nodes(app, part)
            if not is_tested and any(part in run.version for run in app.working()):
                yield f"`kubectl rollout status` would report success, but no node has soaked {part}."


@invariant(When.ROLLOUT_COMPLETED, needs_policy=True)
def complete_needs_a_success_in_each_wave(world, app, part):
    if not app.replicas or app.revived_at > app.released_at[part]:
        return
    # Only the nodes that had a pod during the whole rollout are certain to belong to a wave.
    members = [
        node
        for node in world.hosts(app)
        if app.bound_pods(node.name)
        and (part not in app.release.overrides.values() or part in app.release.version_on(node.name))
        and node.last_fault("restricted", "full-disk") < 0
        and not (app.policy.max_failures and evidence.was_lost_before(app, node, part))
        and any(run.node == node.name and run.started_at < app.released_at[part] for run in app.runs)
    ]
    sizes = app.policy.wave_sizes(len(world.nodes))
    waves = sum(sum(sizes[:index]) < len(members) for index in range(len(sizes)))
    if part in app.release.overrides.values():
        # The rollout may affect further nodes, which then fill the waves.
        waves = min(waves, 1) if app.release.parts - app.stable.parts == {part} else 0
        if evidence.includes_restart(app) and all(calm_since(node) > now() for node in members):
            return
    tested = evidence.soaked_nodes(app, part) | evidence.harmed_nodes(app, part)
    if app.stable.is_good and part not in app.promoted and len(tested) < waves:
        yield f"The rollout is Complete, but only {sorted(tested)} tested {part} for its {waves} waves."


@invariant(When.ROLLOUT_COMPLETED, needs_policy=True)
def complete_respects_the_failure_budget(world, app, part):
    failed = []
    # With OrderedReady, an offline pod delays the scale-down. The remaining pods are no longer updated.
    for node in world.hosts(app) if app.replicas or app.spec.strategy != "ordered" else ():
        run = evidence.ongoing_failure(app, node.name)
        pods = app.bound_pods(node.name)
        # A pod that had to wait for a node may have been created after the completion.
        is_new = app.moved_at > 0 and not any(
            each.pod_uid in pods and each.started_at < now() - CHECK_SECONDS for each in app.runs
        )
        if run and run.culprit == part and pods and not (is_new or evidence.is_given_up(app, node)):
            # A node that has passed its soak can fail unnoticed while it is offline.
            is_visible = max(run.failed_at, calm_since(node)) < now() - REACTION_SECONDS
            if is_visible or not part.behavior.after:
                failed.append(node.name)
    if app.stable.is_good and len(failed) > app.policy.max_failures:
        yield f"The rollout is Complete, but {part} ({part.behavior}) is failing on {failed}."


# A bad change reaches only its wave, and is undone.


@invariant(When.PERIODICALLY, needs_policy=True)
def harm_stays_within_the_budget(world, app):
    at_once = app.spec.at_once
    if app.spec.strategy == "recreate":
        at_once = len(world.nodes) if app.promoted else max(app.policy.wave_sizes(len(world.nodes)))
    limit = app.policy.max_failures + at_once
    for part in dict.fromkeys(run.culprit for run in app.runs if run.culprit):
        # A version that fails after its trial can reach its whole wave.
        if part.behavior.after:
            continue
        # A pod that is created for another reason gets the stable version, even where that fails.
        if part in app.accepted and (app.has("evictable") or app.moved_at > 0):
            continue
        harmed = [
            run.node
            for run in evidence.switches(world, app, part)
            if run.culprit == part and not evidence.was_canceled(app, run)
        ]
        if len(harmed) > limit:
            yield f"{part} ({part.behavior}) has harmed {harmed}, but the limit is {limit}."


@invariant(When.CONTAINER_STARTED, needs_policy=True)
def wave_waits_for_the_soak(world, app, run):
    sizes = app.policy.wave_sizes(len(world.nodes))
    for part in set(run.version) - app.accepted - app.promoted if app.stable.is_good else ():
        if part == run.version.local and part != app.release.version.local:
            # An override does not concern the nodes of the earlier waves.
            continue
        switches = evidence.switches(world, app, part)
        reached = [each.node for each in switches if not evidence.was_canceled(app, each)]
        soaked = evidence.soaked_nodes(app, part)
        # Another node may take the place of a failed or lost one, as far as the policy tolerates those.
        lost = {name for name in reached if name != run.node and not world.nodes[name].is_reachable}
        # A node that was lost just after its release switches when it returns.
        returned = {name for name in reached if calm_since(world.nodes[name]) > now()}
        tolerated = min(app.policy.max_failures, len(evidence.harmed_nodes(app, part) | lost | returned))
        if len(reached) > sum(sizes[: len(soaked) + 1]) + tolerated:
            yield f"{part} has reached {reached} in waves of {sizes}, but only {sorted(soaked)} soaked it."


@invariant(When.CONTAINER_STARTED, needs_policy=True)
def late_failure_stops_further_waves(world, app, run):
    decided_at = run.started_at - (REACTION_SECONDS if app.has("probe") else 4)
    if max(calm_since(world.nodes[run.node]), app.window_closed[1]) > decided_at:
        return
    for part in set(run.version) - app.accepted:
        switches = evidence.switches(world, app, part)
        if run not in switches[1:] or run.started_at - switches[-2].started_at < app.policy.soak:
            continue
        dead = [
            each.node
            for each in switches
            if each.culprit == part
            and part.behavior.after
            and max(each.failed_at, calm_since(world.nodes[each.node])) < decided_at
            and not app.working(each.node)
        ]
        if len(dead) > app.policy.max_failures:
            yield f"{run.node} has switched to {part}, which had already died on {dead}."


@invariant(When.CONTAINER_STARTED, needs_policy=True)
def failing_version_is_not_caught_up_with(world, app, run):
    if (
        run.previous is None
        or run.previous.culprit
        or app.moved_at > run.previous.started_at
        or app.has("evictable")
    ):
        return
    for part in set(run.version) & app.accepted if run.version == app.stable.version_on(run.node) else ():
        if run not in evidence.first_runs(app, part):
            continue
        dead = [
            node.name
            for node in world.hosts(app)
            if (failure := evidence.ongoing_failure(app, node.name))
            and failure.culprit == part
            and app.bound_pods(node.name)
            and max(failure.failed_at, calm_since(node), app.attempt_at) < run.started_at - UNDO_SECONDS
        ]
        if len(dead) > app.policy.max_failures:
            yield f"{run.node} has left a working version for {part}, which is failing on {dead}."


@invariant(When.PERIODICALLY, needs_policy=True)
def untested_version_does_not_stay_stable(world, app):
    """A release for a single new pod has no waves, but it must still be rolled back if it fails."""
    for part in app.stable.parts & app.release.parts:
        # Other nodes complete a revision without an absent node's override. Only that node goes back later.
        has_gone_back = (
            part in app.release.overrides.values()
            and all(app.working(name) for name in evidence.harmed_nodes(app, part))
            and evidence.is_reported(world, app)
        )
        is_refuted = (
            len({run.node for run in app.runs if run.culprit == part}) > app.policy.max_failures
            and not (part.behavior.nodes or part.behavior.after or has_gone_back)
            # After a retry or an edit, the pod may still wait for a node, an image or a window.
            and any(run.culprit == part and run.ended_at > app.revised_at for run in app.runs)
            and app.replicas
            and app.rollout.status.phase == "Complete"
            and evidence.is_fleet_calm(world, app)
        )
        limit = UNDO_SECONDS + (0 if part.behavior.effect is Effect.CRASH else app.policy.ready_timeout)
        if world.duration(("untested", part, app.attempt_at), is_refuted) > limit:
            yield f"{part} ({part.behavior}) has never worked, but its rollout is still Complete."


@invariant(When.CONTAINER_STARTED, needs_policy=True)
def pinned_node_keeps_its_revision(world, app, run):
    if run.node in app.pins and evidence.replaced_working_pod(run):
        pinned_at, release = app.pins[run.node]
        known_at = max(pinned_at, calm_since(world.nodes[run.node]), app.moved_at) + REACTION_SECONDS
        if known_at < run.started_at and run.version != release.version_on(run.node):
            yield f"{run.node} is pinned to {release.version}, but has switched to {run.version}."


@invariant(When.PERIODICALLY, needs_policy=True)
def failure_is_undone(world, app):
    is_withheld = any(
        (claim.volume and claim.volume.spec.review) or (claim.summary and claim.summary.status == "Missing")
        for claim in app.ledger.claims
    )
    confirmed_at = now() - world.duration(("confirmed", app.name), not is_withheld)
    for node in world.hosts(app) if app.stable.is_good else ():
        run = evidence.ongoing_failure(app, node.name)
        if run is None or run.culprit in app.accepted or not app.bound_pods(node.name):
            continue
        behavior = run.culprit.behavior
        limit = UNDO_SECONDS
        if behavior.effect is not Effect.CRASH:
            limit += max(app.policy.ready_timeout, 4 * behavior.after)
        if max(node.booted_at, node.last_fault("restore")) > app.released_at.get(run.culprit, 0):
            # After a boot, a pod may crash for a while because the services that it needs are still starting.
            # A server that was restored must assume that the node has booted too.
            limit += BOOT_SECONDS
        failed_at = run.failed_at
        pods = app.bound_pods(node.name)
        was_drained = node.last_fault("restricted") > failed_at and run.pod_uid not in pods
        has_moved = was_drained or (app.storage and app.moved_at > failed_at)
        if has_moved or node.last_fault("full-disk") > run.started_at:
            # The node had no pod for a while. An evicted pod is replaced only after a growing delay, as in
            # Kubernetes. Another pod may have waited for the end of a drain, or left and returned.
            bound_at = now() - world.duration(("bound", *sorted(pods)), pods)
            failed_at = next(
                (each.failed_at for each in app.runs if each.culprit and each.pod_uid in pods), bound_at
            )
        is_running = any(each.is_running and each.node == node.name for each in app.runs)
        if node.last_fault("restore", "blank-disk") > 0 and not is_running:
            # After a restore of the server or the loss of a disk, no version may start without its data.
            failed_at = max(failed_at, confirmed_at)
        timeout = {Effect.UNREADY: app.policy.ready_timeout, Effect.CRASH: CRASH_SECONDS}.get(
            behavior.effect, 0
        )
        if app.storage and _was_superseded(run, app.runs, after=failed_at, within=timeout):
            # The next revision's trial has used up one timeout. This revision has written to the volume, so
            # it gets a timeout of its own before an older one starts on that data.
            limit += timeout
        # With OrderedReady, a surplus pod is neither updated nor deleted while another one is offline.
        used = {each.node for each in app.runs} | {pod.spec.node_name for pod in world.server.pods(app.name)}
        others = [each for each in world.hosts(app) if each.name in used]
        needed = others if evidence.has_surplus_pod(world, app, node) else [node]
        if now() - max(failed_at, *map(calm_since, needed), app.attempt_at, app.upgraded_at) > limit:
            yield f"{run.culprit} ({behavior}) has been failing on {node.name} for over {limit} s."


def _was_superseded(run, runs, *, after, within):
    """Return whether another version began on a node before a failing run had reached its timeout."""
    return any(
        each.node == run.node and each.version != run.version and 0 < each.started_at - after < within
        for each in runs
    )


@invariant(When.PERIODICALLY, needs_policy=True)
def node_goes_back_by_itself(world, app):
    for node in world.hosts(app):
        run = evidence.ongoing_failure(app, node.name)
        if run is None or run.culprit.behavior.after or not _is_trial(app, run):
            continue
        # A node that was already offline has no reason to blame the new version for that.
        if run.culprit.behavior.effect in DISCONNECTING and (
            node.is_immune or node.last_fault(*OUTAGES) > run.started_at - evidence.RECONNECT_SECONDS
        ):
            continue
        limit = app.policy.ready_timeout + 2 * UNDO_SECONDS
        since = max(run.failed_at, node.last_fault("power", "agent"), app.attempt_at)
        is_stopped = not any(each.is_running for each in app.runs if each.node == node.name)
        if is_stopped and app.storage and app.storage.is_fenced:
            # With `when-offline: stop`, the old version must not start until the node is online.
            since = max(since, evidence.calm_since(node))
        if now() - since > limit and run.previous.pod_uid in app.bound_pods(node.name):
            yield f"{node.name} has not left {run.culprit} ({run.culprit.behavior}) after {limit} s."


def _is_trial(app, run):
    if not evidence.replaced_working_pod(run) or not run.previous.version.is_good:
        return False
    is_recreated = app.spec.kind == "StatefulSet" and run.pod_uid != run.previous.pod_uid
    return not is_recreated and app.moved_at < run.previous.started_at


@invariant(When.PERIODICALLY, needs_policy=True)
def rollback_needs_no_download(world, app):
    for node in world.hosts(app):
        runs = [run for run in app.runs if run.node == node.name]
        if not runs or not runs[-1].is_running or runs[-1].version.image in app.accepted:
            continue
        has_stayed = any(
            run.version == app.stable.version_on(node.name) and run.ended_at > app.moved_at + 5
            for run in runs
        )
        is_missing = has_stayed and app.stable.version.image.image_id not in node.machine.images
        if world.duration(("collected", app.name, node.name), is_missing) > REACTION_SECONDS:
            yield f"{node.name} has deleted {app.stable.version.image}, which a rollback would need."


@invariant(When.CONTAINER_STARTED, needs_policy=True)
def switch_respects_window_and_pause(world, app, run):
    node = world.nodes[run.node]
    if not evidence.replaced_working_pod(run) or set(run.version) <= app.accepted:
        return
    if any(each.version == run.version for each in app.runs if each.node == run.node and each is not run):
        return
    decided_at = run.started_at - 2 * REACTION_SECONDS
    if max(calm_since(node), node.last_fault("clock"), app.moved_at) > decided_at:
        return
    closed_at, opens_at = app.window_closed
    if closed_at < decided_at and run.started_at < opens_at and not set(run.version) <= app.promoted:
        yield f"{run.node} has switched to {run.version} outside the maintenance window."
    if app.paused_at < decided_at:
        yield f"{run.node} has switched to {run.version} although the rollout is paused."


@invariant(When.CONTAINER_STARTED, needs_policy=True)
def moved_tag_waits_for_a_rollout(world, app, run):
    pushed_at = app.released_at.get(run.version.image, 0)
    if app.has("pushed") or not app.revised_at < pushed_at:
        return
    # The server learns which build a registry's tag names from the first node that runs the revision.
    for each in app.runs:
        known_at = max(each.started_at, calm_since(world.nodes[each.node])) + REACTION_SECONDS
        is_same_revision = each.image_name == run.image_name and each.version[1:] == run.version[1:]
        is_new_pod = each.previous is None or each.previous.version != each.version
        if is_same_revision and is_new_pod and app.revised_at < each.started_at and known_at < pushed_at:
            yield f"{run.node} runs {run.version.image}, but the revision began with {each.version.image}."


# A node that boots alone runs what it ran before.


@invariant(When.CONTAINER_STARTED, needs_policy=True)
def restart_keeps_the_version(world, app, run):
    earlier = [each for each in app.runs if each.pod_uid == run.pod_uid and each.started_at < run.started_at]
    if not earlier or any(each.version == run.version for each in earlier):
        return
    # A StatefulSet's pod is updated in place. The invariants of the waves check when that happens.
    is_update = earlier[-1].was_stopped or earlier[-1].culprit
    released_at = max(app.released_at.get(part, 0) for part in run.version)
    is_released = world.nodes[run.node].reachable_at >= released_at and any(
        each.version_on(run.node) == run.version for each in app.releases
    )
    if not (app.spec.kind == "StatefulSet" and (is_update or is_released)):
        yield f"A pod on {run.node} ran {earlier[-1].version}, and has restarted with {run.version}."


@invariant(When.CONTAINER_STARTED)
def settings_are_intact(_world, _app, run):
    if DAMAGED in run.version:
        yield f"A container on {run.node} has started with {run.version}."


@invariant(When.PERIODICALLY, needs_policy=True)
def mounted_settings_do_not_change(world, app):
    if app.has("files") and now() - max(app.attempt_at, app.upgraded_at) < REACTION_SECONDS:
        for run in app.working():
            found = received_version(app, world.nodes[run.node].containers_of[run])
            if found != run.version:
                yield f"A container on {run.node} started with {run.version}, and now has {found}."


@invariant(When.PERIODICALLY)
def boot_restores_the_pods(world, app):
    # `primary_boots_without_the_server` covers the apps with storage.
    for node in () if app.storage else world.hosts(app):
        if node.faults["power"] or not BOOT_SECONDS < now() - node.booted_at < 2 * BOOT_SECONDS:
            continue
        if node.last_fault("full-disk", "restore") > 0:
            continue
        has_started = any(run.node == node.name and run.started_at > node.booted_at for run in app.runs)
        for run in () if has_started else node.before_power_cut:
            # Without a policy, the owner's change may have removed something that the pod needs.
            is_protected = app.policy or not evidence.may_have_lost_its_settings(world, app, run)
            # A pod that is only seconds old may not have reached the disk.
            if is_protected and run.seconds_worked(now()) > 5 and run.pod_uid in app.bound_pods(node.name):
                yield f"{node.name} ran {run.version} before its power cut, and has not started it again."


# edgekube does not harm the apps.


@invariant(When.PERIODICALLY)
def download_comes_before_the_stop(world, app):
    if app.policy is None and app.spec.kind == "Deployment" and app.spec.strategy != "recreate":
        return
    for node in world.hosts(app):
        download = next((each for each in reversed(node.downloads) if app.name in each.name), None)
        # Kubernetes' Conformance tests require pods with an image that does not exist.
        if download is None or download.at < now() - 5 or not (download.exists or app.policy):
            continue
        runs = [run for run in app.runs if run.node == node.name and run.started_at < download.at]
        last = max(runs, key=lambda run: run.ended_at, default=None)
        if not (last and last.was_stopped and last.version.is_good and 0 <= download.at - last.ended_at < 5):
            continue
        pod_started_at = next(run.started_at for run in runs if run.pod_uid == last.pod_uid)
        may_have_moved = app.moved_at > pod_started_at - REACTION_SECONDS or (
            app.has("evictable") and calm_since(node) > pod_started_at
        )
        # Without a policy, a pod that is already stopping for one release is replaced with the next one.
        is_overtaken = app.policy is None and (
            last.pod_uid in app.overtaken_pods or last.ended_at < app.upgraded_at
        )
        if not (may_have_moved or is_overtaken) and last.seconds_worked(now()) > REACTION_SECONDS:
            yield f"{node.name} has stopped a working pod before it downloaded {download.name}."


@invariant(When.PERIODICALLY)
def unchanged_app_keeps_running(_world, app):
    if app.attempt_at == 0 and not app.has("evictable"):
        for run in app.runs:
            if run.was_stopped and len({each.version_on(run.node) for each in app.releases}) == 1:
                yield f"{run.node} has stopped a pod, although the owner has changed nothing for it."


@invariant(When.CONTAINER_STARTED, needs_policy=True)
def override_restarts_no_other_node(world, app, run):
    old = run.previous
    if not (old and old.was_stopped and app.attempt_at + REACTION_SECONDS < old.started_at < app.upgraded_at):
        return
    is_unchanged = old.version == app.release.version_on(run.node) and old.ended_at > app.upgraded_at
    may_roll_back = app.is_aborted or evidence.has_failed_since(world, app, app.complete_at)
    # A node that loses its connection during a trial returns to the previous pod by itself.
    is_postponed = old.ended_in_outage and any(
        each.pod_uid == run.pod_uid != old.pod_uid and each.started_at < old.started_at for each in app.runs
    )
    if is_unchanged and not (may_roll_back or is_postponed):
        yield f"{run.node} has stopped {old.version} because of an override for another node."


# Everything resumes.


@invariant(When.PERIODICALLY, needs_policy=True)
def rollback_has_a_cause(world, app):
    """Neither an outage nor the result of an earlier rollout fails a version."""
    if app.rollout and app.rollout.status.phase == "RolledBack":
        is_restored = any(node.last_fault("restore") > 0 for node in world.nodes.values())
        # The server waits for a few seconds before it counts a crash.
        since = 0 if is_restored else min(app.complete_at - REACTION_SECONDS, app.upgraded_at)
        message = app.rollout.status.message
        has_moved = evidence.names_moved_tag(world, app, message)
        if app.aborted_at < since and not (has_moved or evidence.has_failed_since(world, app, since)):
            yield message


@invariant(When.PERIODICALLY, needs_policy=True)
def rollout_advances_or_is_reported(world, app):
    delays = (*evidence.LASTING_OUTAGES, "metered", "registry", "clock")
    is_blocked = app.rollout and app.rollout.status.phase == "Blocked" and evidence.is_reported(world, app)
    is_reported = world.duration(("blocked", app.name), is_blocked) > REACTION_SECONDS
    is_waiting = (
        app.rollout
        and app.rollout.status.phase in {"Progressing", "Blocked"}
        and app.window_closed[1] < now()
        and all(node.last_fault(*delays) < now() for node in world.hosts(app))
        and not is_reported
        # An app that its owner has scaled to zero has no pod to start.
        and app.replicas
        and len(app.working()) == evidence.desired_count(world, app)
    )
    limit = app.policy.soak + evidence.RECONNECT_SECONDS + REPORT_SECONDS
    unready = [run for run in app.runs if run.culprit and run.culprit.behavior.effect is Effect.UNREADY]
    if any(run.is_running for run in unready):
        # The policy allows this time for a new pod, which starts beside the old one.
        limit = max(limit, app.policy.ready_timeout + REACTION_SECONDS)
    # The end of that trial is progress, although the old pod need not start again.
    progress = len(app.runs) + sum(run.was_stopped for run in unready)
    if world.duration(("idle", app.name, progress, app.attempt_at, app.revised_at), is_waiting) > limit:
        yield f"No pod has started for {limit} s, but no problem says so: {app.rollout.status.message}"


@invariant(When.PERIODICALLY, needs_policy=True)
def fix_reaches_an_app_that_is_down(world, app):
    is_waiting = (
        not app.working()
        and app.replicas
        and evidence.is_release_good(app)
        and not (app.is_aborted or app.paused_at < now())
        and evidence.is_fleet_calm(world, app)
        and not evidence.has_evicted(world)
        and not evidence.is_data_stranded(world, app)
        and not any(evidence.names_moved_tag(world, app, each.message) for each in world.server.problems())
        # The delay between two pulls grows to five minutes.
        and all(
            node.last_fault("metered", "registry", "restricted") < now() - 300 for node in world.hosts(app)
        )
    )
    if world.duration(("down", app.name, app.attempt_at), is_waiting) > 1.5 * UNDO_SECONDS:
        yield f"No pod works, although the owner has released {app.release.version}, which is good."
