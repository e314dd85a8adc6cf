"""Calls the invariants at the right moments, and collects their violations."""

import asyncio
import logging
from dataclasses import replace

from tests.support.simulation.determinism import now
from tests.support.simulation.invariants import CHECK_SECONDS, INVARIANTS, When

DISK_CHECK_SECONDS = 10


class Oracle(logging.Handler):
    """Watches a world. As a log handler, it also treats each unexpected exception as a violation.

    Attributes:
        violations: The time and the message of each invariant's first violation.
    """

    def __init__(self, world, *, is_verbose):
        super().__init__(logging.INFO if is_verbose else logging.ERROR)
        self.violations = {}
        self._world = world
        self._is_verbose = is_verbose
        self._checked_runs = dict.fromkeys(world.apps, 0)
        self._claims = {}
        self._revisions = {}
        self._disks_read_at = 0

    @property
    def has_seen_enough(self):
        """Whether the consequences of a violation have had time to appear."""
        return any(at < now() - 120 for at, _ in self.violations.values())

    def fail(self, name, message):
        self.violations.setdefault(name, (now(), message))

    def emit(self, record):
        self._world.record(f"log: {self.format(record)}")
        if record.exc_info and record.levelno >= logging.ERROR:
            self.fail("no_unexpected_exception", f"{record.getMessage()}: {record.exc_info[1]!r}")

    async def run(self):
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            self.check()

    def check(self):
        server = self._world.server
        for app in self._world.apps.values():
            if server.is_up and app.rollout:
                self._follow_rollout(app)
            for run in app.runs[self._checked_runs[app.name] :]:
                _accept_first_build(app, run)
                self._call(When.CONTAINER_STARTED, app, run)
            self._checked_runs[app.name] = len(app.runs)
            self._call(When.PERIODICALLY, app)
        if fleet := self._world.fleet:
            if fleet.phase:
                self._record_rollout(fleet)
            self._call(When.HOSTS_READ, fleet)
        if now() - self._disks_read_at >= DISK_CHECK_SECONDS:
            self._check_disks()
        for claim in self._world.claims.values() if server.is_up else ():
            self._record_claim(f"volume {claim.name}", _describe_volume(claim.volume))
        problems = sorted(f"{each.reason}({each.subject.name})" for each in server.problems())
        self._record_claim("problems", " ".join(problems) or "none")
        if self._is_verbose:
            for each in server.problems():
                self._record_claim(each.id, f"{each.message} $ {each.command}")
            for pod in server.pods():
                self._record_claim(f"pod {pod.metadata.name}/{pod.metadata.uid[:4]}", _describe_pod(pod))

    def _check_disks(self):
        self._disks_read_at = now()
        for app in self._world.apps.values():
            for claim in app.ledger.claims:
                disks = {node: claim.stored_on(node) for node in self._world.nodes.values()}
                self._call(When.DISKS_READ, app, claim, disks)

    def _call(self, when, app, *arguments):
        for each in INVARIANTS:
            if each.when is when and (app.policy or not each.needs_policy):
                for message in each.check(self._world, app, *arguments):
                    self.fail(each.check.__name__, f"{app.name}: {message}")

    def _record_rollout(self, app):
        status = app.rollout.status
        self._record_claim(f"rollout of {app.name}", f"{status.phase} {status.revision} {status.message}")
        if self._is_verbose:
            states = (f"{node.name}={node.state}({node.reason})" for node in status.nodes)
            self._record_claim(f"nodes of {app.name}", " ".join(states))

    def _follow_rollout(self, app):
        self._record_rollout(app)
        status = app.rollout.status
        if status.phase == "Complete":
            app.complete_at = now()
        # Directly after a release, the status still describes the previous one.
        is_current = now() - app.upgraded_at >= 5
        # The same is true of a snapshot that was taken at that moment.
        is_restored = any(node.last_fault("restore") > now() - 5 for node in self._world.nodes.values())
        if is_current and not is_restored and status.revision not in {"", app.completed_revision}:
            self._revisions[app.name, status.revision] = (_running_release(app), app.workload.spec.template)
        if status.phase != "RolledBack":
            app.rolled_back = {key: each for key, each in app.rolled_back.items() if each != app.release}
        elif is_current:
            app.rolled_back[status.revision] = app.release
        stable = self._revisions.get((app.name, status.stable_revision))
        if stable is None or status.stable_revision == app.completed_revision:
            return
        release, _ = stable
        for part in release.parts - app.accepted if is_current and status.phase == "Complete" else ():
            self._call(When.ROLLOUT_COMPLETED, app, part)
        if status.revision == app.completed_revision and status.phase != "RolledBack":
            # The revision was released without pods, and its waves begin only now.
            app.completed.pop(status.revision, None)
            earlier = (each.parts for each, _ in app.completed.values())
            app.accepted -= app.stable.parts.difference(*earlier)
        app.accepted.update(release.parts)
        app.stable = release
        app.completed_revision = status.stable_revision
        app.completed.pop(status.stable_revision, None)
        app.completed[status.stable_revision] = stable

    def _record_claim(self, subject, text):
        if self._claims.get(subject) != text:
            self._claims[subject] = text
            self._world.record(f"{subject}: {text}")


def _accept_first_build(app, run):
    """A revision that became stable without pods gets the build that its tag names at the first pull."""
    stable = app.stable
    version = stable.version._replace(image=run.version.image)
    is_stable = (run.image_name, run.version) == (stable.image_name, version)
    has_run = any(each.version == stable.version for each in app.runs)
    if is_stable and not (has_run or app.has("pushed")):
        app.stable = replace(stable, version=version)
        app.accepted.add(version.image)


def _running_release(app):
    """Return the owner's last release, with the build of its tag that the nodes have pulled."""
    ran = (run.version for run in reversed(app.runs) if run.version in app.desired_versions(run.node))
    image = next(ran, app.release.version).image
    return replace(app.release, version=app.release.version._replace(image=image))


def _describe_volume(volume):
    if volume is None:
        return "none"
    spec = volume.spec
    states = {each.node: each.state for each in volume.status.nodes}
    roles = (f"{each.node}={each.role}({states.get(each.node, '')})" for each in spec.placements)
    action = spec.transition.action if spec.transition else ""
    return " ".join(filter(None, (f"epoch {spec.epoch}", *roles, action, volume.status.message)))


def _describe_pod(pod):
    conditions = [f"{each.type}={each.reason}" for each in pod.status.conditions if each.reason]
    states = (each.state for each in pod.status.container_statuses)
    waiting = [
        f"{state.waiting.reason} {state.waiting.message}" for state in states if state and state.waiting
    ]
    phase = "Terminating" if pod.metadata.deletion_timestamp else pod.status.phase
    return " ".join((pod.spec.node_name, phase, *conditions, *waiting))
