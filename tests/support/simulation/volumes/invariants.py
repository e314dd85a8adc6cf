"""The promises about data, as checks of the ledger and of the files on the nodes' disks."""

import re

from edgekube.api.edge.local_volumes import placement_of
from edgekube.api.edge.volume_inventories import unclaimed_data
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES, VOLUME_INVENTORIES
from edgekube.api.resource import key_of
from edgekube.lib.clock import parse_time
from tests.support.simulation import evidence
from tests.support.simulation.determinism import START_TIME, now
from tests.support.simulation.invariants import BOOT_SECONDS, REPORT_SECONDS, When, invariant
from tests.support.simulation.manifests import EVICTION_SECONDS
from tests.support.simulation.volumes.backups import BACKUP_SECONDS
from tests.support.simulation.volumes.host import FROZEN_SINCE

PAUSE_SECONDS = 2
CLOCK_SECONDS = 12
"""The precision of a time that a node reports."""

# Data is never lost silently.


@invariant(When.CONTAINER_STARTED)
def volume_has_one_writer(_world, app, run):
    for other in app.runs if app.storage else ():
        if other.started_at <= run.started_at < other.ended_at and other.node != run.node:
            yield f"Pods on {other.node} and {run.node} write to their own copies of the volume."


@invariant(When.CONTAINER_STARTED)
def loss_needs_a_decision(_world, app, run):
    for claim, found, lost, decisions in app.ledger.openings[run]:
        if lost and not any(each.rows in {None, found} for each in decisions):
            data = "outdated" if found else "empty"
            yield f"{run.node} has started with {data} data of {claim.name}, which lacks {len(lost)} rows."


@invariant(When.CONTAINER_STARTED)
def suggested_data_is_the_newest(world, app, run):
    """The owner selects the data that the status suggests, which is right if the last writer can report."""
    for claim, _, lost, decisions in app.ledger.openings[run]:
        if lost and {each.action for each in decisions} == {"UseData"}:
            last = app.runs[app.runs.index(run) - 1]
            node = world.nodes[last.node]
            back_at = node.last_fault("power", "link", "server-link", "flap", "app", "app-until-reboot")
            has_reported = back_at + evidence.RECONNECT_SECONDS < decisions[0].at and lost <= claim.kept
            if back_at < last.started_at or has_reported:
                yield f"The suggested data of {claim.name} lacks {len(lost)} rows that {node.name} has."


def _failovers(app, run):
    """Yield the lost rows and the announcements of each volume that only failovers have changed."""
    for _, _, lost, decisions in app.ledger.openings[run]:
        failovers = []
        unexplained = lost
        for each in decisions:
            if each.action == "Failover":
                failovers.append(each)
            elif each.action == "UseData":
                # The owner has given up the other rows, but a later failover can lose more.
                failovers = []
                unexplained = lost & each.selected
        if unexplained and failovers and all(each.rows is None for each in decisions):
            yield unexplained, failovers


@invariant(When.CONTAINER_STARTED)
def reported_loss_covers_the_real_loss(_world, app, run):
    for lost, failovers in _failovers(app, run):
        text = " ".join(each.message for each in failovers)
        times = map(parse_time, re.findall(r"(?:since|is from) (\S+Z)", text))
        minutes = re.findall(r"Up to (\d+) minute", text)
        seconds = app.ledger.span(lost)
        starts_earlier = START_TIME + app.ledger.times[min(lost)] < min(times, default=0) - CLOCK_SECONDS
        is_longer = "may be lost" not in text or (
            len(minutes) == len(failovers) and seconds > 60 * sum(map(int, minutes))
        )
        if (starts_earlier or is_longer) and " are lost." not in text:
            yield f"The rows of {seconds:.0f} s are lost, but the event is: {text}"


@invariant(When.CONTAINER_STARTED)
def automatic_failover_loses_no_more_than_allowed(_world, app, run):
    for lost, failovers in _failovers(app, run):
        allowed = app.storage.max_copy_age or 2 * app.storage.interval + 120 + EVICTION_SECONDS
        seconds = app.ledger.span(lost)
        if all(each.is_automatic for each in failovers) and seconds > allowed:
            yield f"A failover to {run.node} has lost the rows of {seconds:.0f} s without the owner."


@invariant(When.CONTAINER_STARTED)
def volumes_return_to_one_moment(_world, app, run):
    openings = app.ledger.openings[run]
    # Only the owner can separate the volumes, by treating them differently.
    choices = {frozenset(d.action for d in each.decisions if d.rows is not None) for each in openings}
    were_equal = len({each.found | each.lost for each in openings}) == 1
    was_warned = any(decision.was_warned for each in openings for decision in each.decisions)
    if were_equal and not was_warned and len(choices) == 1 and len({each.found for each in openings}) > 1:
        ends = {each.claim.name: max(each.found, default=None) for each in openings}
        yield f"{run.node} has started with volumes whose last rows are {ends}."


@invariant(When.CONTAINER_STARTED)
def undisturbed_backups_share_a_moment(world, app, run):
    is_disturbed = any(node.has_had_fault for node in world.nodes.values())
    decisions = (decision for each in app.ledger.openings[run] for decision in each.decisions)
    if not is_disturbed and any(each.was_warned and each.at > BACKUP_SECONDS for each in decisions):
        yield "No backups of the pod's volumes are from the same moment."


@invariant(When.DISKS_READ)
def acknowledged_rows_stay_on_a_disk(_world, _app, claim, disks):
    if gone := claim.kept.difference(*(rows for found in disks.values() for rows in found.values())):
        yield f"{len(gone)} rows of {claim.name} were deleted from the last disk that had them."


@invariant(When.DISKS_READ)
def data_on_a_disk_is_listed(world, _app, _claim, disks):
    for node, found in disks.items():
        for path in found:
            is_hidden = evidence.calm_since(node) < now() and not _is_listed(world, node, path=path)
            if world.duration(("unlisted", path), is_hidden) > REPORT_SECONDS:
                yield f"{node.name} has data in {path.removeprefix(str(node.folder))}, which is not listed."


def _is_listed(world, node, *, path):
    server = world.server
    unclaimed = unclaimed_data(
        server.informers.of(VOLUME_INVENTORIES), server.informers.of(LOCAL_VOLUMES), persistent=()
    )
    if any(each.node == node.name and path.startswith(each.data.path) for each in unclaimed):
        return True
    if "/set-aside/" in path:
        listed = tuple(each for summary in server.volumes.summaries for each in summary.set_aside)
        return f"{node.name}:{path}".startswith(listed)
    placements = (placement_of(volume, node.name) for volume in server.informers.of(LOCAL_VOLUMES))
    return any(each and path.startswith(each.path) for each in placements)


# Volumes reach only the nodes that may run their pod.


@invariant(When.DISKS_READ)
def data_reaches_only_allowed_nodes(_world, app, claim, disks):
    for node, found in disks.items():
        if found and not app.selects(node.name):
            yield f"{node.name} has data of {claim.name}, although the pod may not run there."


# "Everything is all right" is true.


@invariant(When.DISKS_READ)
def listed_copy_is_as_new_as_claimed(world, app, claim, disks):
    # After a decision, the copies follow the new data, which no container may have opened yet.
    summary = claim.summary if world.server.is_up and not claim.decisions else None
    for copy in summary.copies if summary else ():
        node = world.nodes[copy.node]
        # The server can learn of these faults only from the node's next report.
        if node.last_fault("blank-disk", "restore") > 0 and evidence.calm_since(node) > now():
            continue
        lag = app.ledger.lag(claim, disks[node].values())
        if copy.is_current and lag > app.storage.interval + REPORT_SECONDS:
            yield f"The copy of {claim.name} on {node.name} is `current`, but is {lag:.0f} s behind."
        elif lag and now() - lag < parse_time(copy.time) - START_TIME - CLOCK_SECONDS:
            yield f"The copy of {claim.name} on {node.name} is older than its listed time {copy.time}."


def _count_copies(app, claim, *, disks):
    """Return the number of nodes whose data is at most two intervals old."""
    limit = 2 * app.storage.interval + evidence.REACTION_SECONDS
    return sum(
        app.ledger.lag(claim, found.values()) < limit for node, found in disks.items() if not node.is_removed
    )


@invariant(When.DISKS_READ)
def missing_copy_is_reported(world, app, claim, disks):
    is_missing = (
        not claim.decisions and claim.rows and _count_copies(app, claim, disks=disks) < app.storage.copies
    )
    is_hidden = (
        is_missing
        and claim.volume
        and world.server.is_up
        and not evidence.is_reported(world, app, kind="Volume")
    )
    if world.duration(("unprotected", claim.name), is_hidden) > REPORT_SECONDS:
        yield f"{claim.name} has lacked a recent copy for two minutes without a problem."


# edgekube does not harm the apps.


@invariant(When.PERIODICALLY)
def pause_is_short(_world, app):
    for run in app.working():
        if now() - FROZEN_SINCE.get(run.pod_uid, now()) > PAUSE_SECONDS:
            yield f"A pod on {run.node} has been frozen for over {PAUSE_SECONDS} s."


# A node that boots alone runs what it ran before.


@invariant(When.PERIODICALLY)
def primary_boots_without_the_server(world, app):
    if not app.storage or app.storage.is_fenced or not app.runs:
        return
    run = app.runs[-1]
    node = world.nodes[run.node]
    is_waiting = (
        run in node.before_power_cut
        and run.seconds_worked(now()) > 5
        and max(app.attempt_at, node.last_fault("full-disk", "blank-disk")) < run.started_at
        and not (node.faults["power"] or node.faults["agent"])
        and (
            all(node.reaches(other) and other.last_fault("blank-disk") < 0 for other in world.hosts(app))
            or (app.storage.copies == 1 and app.moved_at < 0)
        )
        and not any(_has_missed_a_standby(node, claim) for claim in app.ledger.claims)
    )
    if world.duration(("boot", app.name), is_waiting) > 1.5 * BOOT_SECONDS:
        yield f"{node.name} has booted and reaches all its standbys, but has not started the pod."


def _has_missed_a_standby(node, claim):
    """Return whether a primary cannot confirm its role, because it has missed a new or removed standby."""
    known = claim.volume and node.link.cache.local_volumes.get(key_of(claim.volume))
    return bool(known) and any(
        each.role == "Standby" and not placement_of(other, each.node)
        for volume, other in ((claim.volume, known), (known, claim.volume))
        for each in volume.spec.placements
    )


# Everything resumes.


@invariant(When.PERIODICALLY)
def request_ends_or_is_reported(world, app):
    for claim in app.ledger.claims:
        request = claim.volume and (claim.volume.spec.request or claim.volume.spec.transition)
        is_hidden = request and world.server.is_up and not evidence.is_reported(world, app, kind="Volume")
        if world.duration(("request", claim.name), is_hidden) > REPORT_SECONDS:
            yield f"The action {request.action} of {claim.name} has lasted two minutes without a problem."


def missing_protection(world):
    """Yield each protection that does not work, although the cluster has enough nodes for it."""
    for app in world.apps.values():
        for claim in app.ledger.claims if app.replicas else ():
            disks = {node: claim.stored_on(node) for node in world.hosts(app)}
            if _count_copies(app, claim, disks=disks) < min(app.storage.copies, len(disks)):
                yield f"{claim.name} has too few recent copies."
            if world.scenario.has_backups:
                newest = claim.volume and world.server.backups.newest(claim.volume)
                if not newest or app.ledger.lag(claim, [newest[1]]) > BACKUP_SECONDS:
                    yield f"{claim.name} has no recent backup."
