"""Derives the facts that several invariants need from the records of the fake machines."""

from tests.support.simulation.determinism import now
from tests.support.simulation.manifests import RESTARTED_AT
from tests.support.simulation.versions import Effect

LASTING_OUTAGES = ("power", "link", "server-link", "server", "agent")
OUTAGES = (*LASTING_OUTAGES, "flap")
"""The injected faults that separate a node from the server."""
RECONNECT_SECONDS = 70
"""The time that a node gets to be in sync again. The hub holds back a node that reconnects often."""
DISK_PRESSURE_SECONDS = 330
"""The time for which a node rejects pods after its disk was full, as in Kubernetes."""
REACTION_SECONDS = 15
"""The time in which a probe notices a failure, and a decision of the server reaches a node."""


def calm_since(node):
    """Return the time, possibly in the future, from which the server can fully manage a node."""
    return max(
        node.last_fault(*OUTAGES, "app", "app-until-reboot") + RECONNECT_SECONDS,
        node.last_fault("full-disk") + DISK_PRESSURE_SECONDS,
    )


def is_fleet_calm(world, app):
    return all(calm_since(node) < now() for node in world.hosts(app))


def is_data_stranded(world, app):
    """Return whether an app's data is on a removed node, and the status names the owner's decision."""
    nodes = [claim.summary.node for claim in app.ledger.claims if claim.summary]
    nodes += [run.node for run in app.runs[-1:]]
    return any(world.nodes[name].is_removed for name in nodes) and any(
        each.reason in {"DataStranded", "DataMissing", "DataConflict"}
        and each.command
        and app.name in each.subject.name
        for each in world.server.problems()
    )


def first_runs(app, part):
    """Return the first run of a part on each node, oldest first."""
    found = {}
    for run in app.runs:
        if part in run.version:
            found.setdefault(run.node, run)
    return list(found.values())


def switches(world, app, part):
    """Return the runs with which the current attempt has brought a part to further nodes.

    A node does not count if its app was down anyway, if the server may have released it in an earlier
    attempt, if an injected outage may have moved its pod to another node, or if it tests a later override.
    """
    found = []
    for run in first_runs(app, part):
        node = world.nodes[run.node]
        was_down = run.previous is not None and run.previous.culprit is not None
        is_leftover = run.started_at < app.attempt_at or _may_be_leftover(world, app, run, part)
        has_moved = app.has("evictable") and (
            _was_stand_in(world, app, run) or node.last_fault(*OUTAGES) > run.started_at
        )
        tests_override = app.released_at.get(run.version.local, 0) > max(
            app.attempt_at, app.released_at.get(part, 0)
        )
        if not (was_down or is_leftover or has_moved or tests_override):
            found.append(run)
    return found


def _was_stand_in(world, app, run):
    """Return whether a pod was deleted before its verdict, because the node of the original pod returned."""
    others = (node for node in world.nodes.values() if node.name != run.node)
    had_outage = any(calm_since(node) > run.started_at for node in others)
    is_undecided = run.culprit is None or (
        run.culprit.behavior.effect is Effect.UNREADY
        and run.ended_at - run.failed_at < app.policy.ready_timeout
    )
    return had_outage and is_undecided and run.was_stopped and not app.bound_pods(run.node)


def _may_be_leftover(world, app, run, part):
    if app.released_at.get(part, 0) >= app.attempt_at:
        return False
    was_delayed = world.nodes[run.node].last_fault(*OUTAGES) > app.attempt_at
    return was_delayed or run.started_at < app.attempt_at + REACTION_SECONDS


def was_lost_before(app, node, part):
    """Return whether a node is still offline from a rollout before the last one. It joins no wave."""
    if calm_since(node) < now():
        return False
    earlier = [run for run in app.runs if run.node == node.name and part not in run.version]
    left_at, returned_at = node.last_disconnection
    # The server does not know yet that a node has just returned.
    seen_at = left_at if returned_at > now() - REACTION_SECONDS else node.reachable_at
    # A further edit has started a new rollout of the part before the node could finish its soak.
    if seen_at < app.revised_at + app.policy.soak and any(
        run.node == node.name and run.started_at < app.revised_at for run in first_runs(app, part)
    ):
        return True
    return seen_at < app.released_at[part] + RECONNECT_SECONDS and any(
        not set(run.version) <= app.accepted for run in earlier
    )


def includes_restart(app):
    """Return whether the owner has restarted all pods since the stable revision."""
    current = app.workload.spec.template
    _, stable = app.completed.get(app.completed_revision, (None, current))
    return current.metadata.annotations.get(RESTARTED_AT) != stable.metadata.annotations.get(RESTARTED_AT)


def was_canceled(app, run):
    """Return whether a further release has ended a trial before its verdict, which frees its place."""
    runs = [each for each in app.runs if each.pod_uid == run.pod_uid]
    successor = next((each for each in app.runs if each.previous is runs[-1]), None)
    ended_at = successor.started_at if successor else runs[-1].ended_at
    parts = {part for release in app.releases for part in release.version_on(run.node)}
    times = (app.released_at[part] for part in parts - set(run.version))
    # The server waits for a few seconds before it acts on a change.
    return any(run.started_at - 5 < at < ended_at < at + REACTION_SECONDS for at in times)


def is_given_up(app, node):
    """Return whether the owner has continued without a lost node by pinning it."""
    return not node.is_reachable and node.name in app.pins


def has_surplus_pod(world, app, node):
    """Return whether a node has a pod of an OrderedReady StatefulSet that awaits its scale-down."""
    return app.spec.strategy == "ordered" and any(
        pod.spec.node_name == node.name and int(pod.metadata.name.rpartition("-")[2]) >= app.replicas
        for pod in world.server.pods(app.name)
    )


def soaked_nodes(app, part):
    """Return the nodes on which a part has worked for a whole soak, as far as a probe can show."""
    seconds = app.policy.soak - (REACTION_SECONDS if app.has("probe") else 2)
    return {run.node for run in app.runs if part in run.version and _seconds_soaked(app, run) >= seconds}


def _seconds_soaked(app, run):
    """A soak continues when the node has only suspended the pod, as it does for a restore or for fencing."""
    old = run.previous
    is_resumed = (
        app.storage and old and old.was_stopped and (old.pod_uid, old.version) == (run.pod_uid, run.version)
    )
    return run.seconds_worked(now()) + (_seconds_soaked(app, old) if is_resumed else 0)


def harmed_nodes(app, part):
    return {run.node for run in app.runs if run.culprit and part in run.version}


def has_bad_release(world):
    return any(not each.is_good for app in world.apps.values() for each in app.releases)


def is_release_good(app):
    return app.release.is_good and all(version.is_good for version in app.desired_versions())


def has_evicted(world):
    """Return whether a disk was full. As in Kubernetes, evicted pods may return only after 15 minutes."""
    return any(node.last_fault("full-disk") > 0 for node in world.nodes.values())


def names_moved_tag(world, app, message):
    """Return whether a message rightly blames a moved tag, which keeps the tested build from other nodes."""
    return ("the tag has moved" in message or "(ImageTagMoved)" in message) and any(
        len(set(world.registry.builds_of(each.image_name))) > 1 for each in app.releases
    )


def has_failed_since(world, app, since):
    """Return whether anything may have happened to an app's pods that justifies a rollback."""
    if any(each.version.image.behavior.effect is Effect.MISSING for each in app.releases):
        return True
    # No old pod covers the download after a scale-up from zero, so going back ends a real outage.
    if (
        app.revived_at > 0
        and not app.has("volume")
        and any(
            node.last_fault("metered", "registry") > max(since, app.revived_at) for node in world.hosts(app)
        )
    ):
        return True
    # A node cannot distinguish a disconnecting version from two outages that each begin during its trial.
    undone = [
        run.pod_uid for run in app.runs if run.was_stopped and run.ended_in_outage and run.ended_at > since
    ]
    if len(set(undone)) < len(undone):
        return True
    for run in app.runs:
        node = world.nodes[run.node]
        # A node does not measure persistent volumes, so a pod that has one may have filled the disk.
        is_evicted = (
            app.has("volume")
            and run.was_stopped
            and since < max(run.ended_at, node.last_fault(*OUTAGES))
            and run.ended_on_full_disk
        )
        # A crashed container remains a failure until the next one starts, and an outage delays its report.
        replaced_at = next((each.started_at for each in app.runs if each.previous is run), now())
        if is_evicted or (run.culprit and max(run.ended_at, replaced_at, calm_since(node)) > since):
            return True
    return False


def ongoing_failure(app, node):
    """Return the run with which an app's current failure on a node began, or None if it does not fail."""
    run = next((each for each in reversed(app.runs) if each.node == node), None)
    if run is None or run.culprit is None or app.working(node):
        return None
    while run.previous and run.previous.culprit == run.culprit:
        run = run.previous
    return run


def has_renamed_settings(app):
    return len({(each.config_name, each.secret_name) for each in app.releases}) > 1


def may_have_lost_its_settings(world, app, run):
    """Return whether the owner may have deleted a run's ConfigMap or Secret."""
    if has_renamed_settings(app) and run.started_at <= app.attempt_at:
        return True
    # An offline node can start a pod after the deletion.
    existing = (app.release.config_name, app.release.secret_name)
    pods = (pod for pod in world.server.pods(app.name) if pod.metadata.uid == run.pod_uid)
    return any(_setting_names(pod.spec) != existing for pod in pods)


def _setting_names(spec):
    """Return the names of the ConfigMap and the Secret in a result of `manifests.pod_spec`."""
    container = spec.containers[0]
    if container.env_from:
        return container.env_from[0].config_map_ref.name, container.env[-1].value_from.secret_key_ref.name
    return spec.volumes[0].config_map.name, spec.volumes[1].secret.secret_name


def replaced_working_pod(run):
    """Return whether a run took over from a container of another version that worked until then."""
    old = run.previous
    return bool(old and not old.culprit and old.version != run.version and old.ended_at > run.started_at - 3)


def desired_count(world, app):
    return len(world.hosts(app)) if app.spec.kind == "DaemonSet" else app.replicas


def is_up_to_date(world, app):
    """Return whether exactly the desired containers run, and all of them work."""
    running = [run for run in app.runs if run.is_running]
    if len(running) != desired_count(world, app) or not all(run.is_working for run in running):
        return False
    if app.spec.kind == "DaemonSet" and len({run.node for run in running}) < len(running):
        return False
    return all(run.version in app.desired_versions(run.node) for run in running)


def is_reported(world, app, *, kind=None):
    """Return whether the list of problems names an app, or a node that really has a fault.

    With a `kind`, only the app's objects of that kind count.
    """
    subjects = [each.subject for each in world.server.problems()]
    return any(
        (app.name in each.name and kind in {None, each.kind})
        or (each.name in world.nodes and calm_since(world.nodes[each.name]) > now())
        for each in subjects
    )
