"""Generates a scenario from a seed.

Each seed uses only a few kinds of steps, so that rare combinations occur more often than with uniform choices
(Groce et al., "Swarm Testing", ISSTA 2012).
"""

from dataclasses import replace
from random import Random

from tests.support.simulation.actions import ACTIONS
from tests.support.simulation.faults import FAULTS
from tests.support.simulation.host_changes.examples import APP
from tests.support.simulation.host_changes.steps import HOST_STEPS
from tests.support.simulation.scenario import AppSpec, HostPolicy, Policy, Scenario, Step, Storage
from tests.support.simulation.versions import Behavior, Effect
from tests.support.simulation.volumes.steps import LATE_APP, MAIN_APP, VOLUME_STEPS

STRATEGIES = {
    "DaemonSet": ("rolling", "rolling", "surge"),
    "Deployment": ("rolling", "surge", "recreate"),
    "StatefulSet": ("rolling", "ordered"),
}
TRAITS = {
    "pushed": 0.5,  # The image is pushed to the server instead of a registry.
    "always-pull": 0.3,
    "probe": 0.4,
    "files": 0.4,  # The ConfigMap and the Secret are mounted instead of being in the environment.
    "host-port": 0.5,
    "evictable": 0.25,  # The pods leave a node that has been offline for a minute.
    "avoids-first-node": 0.15,
    "volume": 0.15,  # The only replica has a volume, which is ReadWriteOncePod unless it is shared.
}
"""The probability of each optional property of an app."""
EFFECTS = (
    # The weight, the effect, and the possible delays as multiples of the soak.
    (7, Effect.GOOD, (0,)),
    (3, Effect.CRASH, (0,)),
    (5, Effect.CRASH, (0.5, 0.8, 1.2, 1.4, 1.6, 2.5)),
    (2, Effect.CRASH, (3.5, 5)),  # The rollout is usually complete by then.
    (1, Effect.CRASH_REPEATEDLY, (0.5,)),
    (2, Effect.UNREADY, (0, 0, 0.6, 1.3)),
    (2, Effect.DISCONNECT, (0, 0, 0, 0.8)),
    (1, Effect.DISCONNECT_UNTIL_REBOOT, (0,)),
    (2, Effect.MISSING, (0,)),
)


FIRST_VOLUME_SEED = 1001
"""From this seed on, every second one has local-path volumes."""
FIRST_HOST_SEED = 10**9
"""From this seed on, every eighth one has host changes."""


def has_volumes(seed):
    return seed >= FIRST_VOLUME_SEED and seed % 2 == 1


def has_host_changes(seed):
    return seed >= FIRST_HOST_SEED and seed % 8 == 0


def generate(seed):
    if has_host_changes(seed):
        return _host_scenario(Random(seed), seed)
    return (_volume_scenario if has_volumes(seed) else _fleet_scenario)(Random(seed), seed)


def _host_scenario(random, seed):
    """Return a fleet whose machines change, while its app does not."""
    nodes = tuple(f"n{number}" for number in range(random.choice((2, 3, 4, 4, 4, 5))))
    changes = _choose(random, {name: kind for name, kind in HOST_STEPS.items() if kind.is_release}, 3)
    others = _choose(random, {name: kind for name, kind in HOST_STEPS.items() if not kind.is_release}, 2)
    others += _choose(random, FAULTS, 2)
    steps = (
        replace(
            each,
            at=2 * each.at,
            kind=random.choice(changes if each.index == 0 or random.random() < 0.25 else others),
            behavior=random.choice((each.behavior, each.behavior, Behavior())),
        )
        for each in _steps(random, [APP], nodes)
    )
    closed_seconds = random.choice(((0, 0), (0, 0), (0, 180), (120, 600), (360, 840)))
    return Scenario(
        seed=seed,
        nodes=nodes,
        has_internet=True,
        detection_seconds=random.choice((0, 0, 40)),
        pull_seconds=random.choice((1, 1, 8)),
        startup_seconds=0,
        apps=(APP,),
        steps=tuple(steps),
        host_policy=HostPolicy(soak=random.choice((30, 50)), closed_seconds=closed_seconds),
    )


def _volume_scenario(random, seed):
    """Return a small cluster with a database. Steps for volumes replace most of those of a fleet."""
    nodes = tuple(f"n{number}" for number in range(random.choice((2, 2, 3, 3, 3, 4))))
    apps = [_app_with_storage(random, MAIN_APP, nodes)]
    if random.random() < 0.1:
        apps.append(_app(random, "shop", nodes))
    kinds = _choose(random, VOLUME_STEPS, 3)
    steps = list(_steps(random, apps, nodes))
    release = next(each for each in steps if each.kind in ACTIONS and ACTIONS[each.kind].is_release)
    steps = [
        replace(each, kind=random.choice(kinds)) if each != release and random.random() < 0.6 else each
        for each in steps
    ]
    if any(each.kind == "restore_after_new_claim" for each in steps):
        late = _app_with_storage(random, LATE_APP, nodes)
        apps.append(replace(late, replicas=0, policy=None, strategy="rolling"))
    return Scenario(
        seed=seed,
        nodes=nodes,
        has_internet=True,
        detection_seconds=random.choice((0, 0, 40)),
        pull_seconds=random.choice((1, 1, 8)),
        startup_seconds=random.choice((0, 0, 0.3)),
        apps=tuple(apps),
        steps=tuple(steps),
        has_backups="restore_volumes" in kinds or random.random() < 0.3,
        patience_seconds=random.choice((20, 20, 120)),
    )


def _app_with_storage(random, name, nodes):
    app = _app(random, name, nodes)
    while app.kind == "DaemonSet" or (app.strategy == "surge" and app.policy is None):
        app = _app(random, name, nodes)
    storage = Storage(
        volumes=random.choice((1, 1, 2)),
        copies=min(random.choice((1, 2, 2, 2, 2, 3)), len(nodes)),
        interval=random.choice((30, 60, 60)),
        max_copy_age=random.choice((0, 0, 150)),
        is_fenced=random.random() < 0.45,
        idle_seconds=random.choice((0, 0, 100, 200)),
    )
    traits = {*app.traits, "volume"}
    if storage.is_fenced:
        traits.add("evictable")
    if random.random() < 0.5:
        traits.add("shared-volume")
    policy = app.policy and replace(app.policy, canary="")
    return replace(app, replicas=1, traits=tuple(sorted(traits)), policy=policy, storage=storage)


def _fleet_scenario(random, seed):
    nodes = tuple(f"n{number}" for number in range(random.choice((2, 3, 3, 3, 4, 4, 4, 5, 5, 7))))
    apps = tuple(_app(random, name, nodes) for name in ("shop", "till")[: 1 + (random.random() < 0.1)])
    return Scenario(
        seed=seed,
        nodes=nodes,
        has_internet=random.random() < 0.5 or any("pushed" not in app.traits for app in apps),
        detection_seconds=random.choice((0, 0, 40)),
        pull_seconds=random.choice((1, 1, 8)),
        apps=apps,
        steps=tuple(_steps(random, apps, nodes)),
        startup_seconds=random.choice((0, 0, 0.3)),
    )


def _app(random, name, nodes):
    kind = random.choice(("DaemonSet", "DaemonSet", "Deployment", "Deployment", "StatefulSet"))
    strategy = random.choice(STRATEGIES[kind])
    policy = _policy(random, nodes) if random.random() < 0.85 else None
    draws = {trait: random.random() for trait in TRAITS}
    traits = {trait for trait, probability in TRAITS.items() if draws[trait] < probability}
    if kind == "DaemonSet":
        traits -= {"volume", "evictable"}
    if strategy == "surge" and policy is None:
        # As in Kubernetes, the additional pod would wait forever.
        traits -= {"volume", "host-port"}
    if {"volume", "evictable"} <= traits and draws["volume"] < TRAITS["volume"] / 2:
        traits.add("shared-volume")
    room = len(nodes) - ("avoids-first-node" in traits)
    return AppSpec(
        name=name,
        kind=kind,
        strategy=strategy,
        at_once=random.choice((1, 1, 2, 3)),
        replicas=1 if "volume" in traits else random.choice((room, room, random.randint(1, room))),
        traits=tuple(sorted(traits)),
        policy=policy,
    )


def _policy(random, nodes):
    waves = random.choice(((1,), (1,), (2,), (1, 1), (1, 1), (1, 2), (2, 1), (1, "50%"), ("30%",)))
    return Policy(
        waves=waves,
        canary=random.choice(nodes) if waves[0] == 1 and random.random() < 0.2 else "",
        soak=random.choice((30, 30, 30, 50, 50, 50, 120, 120)),
        max_failures=random.choice((0, 0, 0, 1)),
        ready_timeout=random.choice((40, 90, 300)),
        min_ready=random.choice((5, 10)),
    )


def _steps(random, apps, nodes):
    releases = _choose(random, {name: kind for name, kind in ACTIONS.items() if kind.is_release}, 2)
    possible = {name: kind for name, kind in ACTIONS.items() if all(map(kind.applies_to, apps))}
    others = _choose(random, {name: kind for name, kind in possible.items() if not kind.is_release}, 2)
    others += _choose(random, FAULTS, 3)
    first_release = random.choice((0, 0, 1, 2))
    at = 0
    for index in range(first_release + random.randint(2, 7)):
        at += random.uniform(0, random.choice((3, 20, 60, 60, 150)))
        yield Step(
            index=index,
            at=at,
            kind=random.choice(releases if index == first_release or random.random() < 0.15 else others),
            app=random.choice(apps).name,
            nodes=_some(random, nodes, len(nodes)),
            seconds=random.choice((5, 25, 60, 60, 120, 120, 300)),
            behavior=_behavior(random, nodes, soak=apps[0].policy.soak if apps[0].policy else 30),
        )


def _choose(random, kinds, count):
    return random.choices(list(kinds), [kind.weight for kind in kinds.values()], k=count)


def _some(random, nodes, most):
    return tuple(random.sample(nodes, max(random.randint(1, most), random.randint(1, most))))


def _behavior(random, nodes, *, soak):
    ((_, effect, delays),) = random.choices(EFFECTS, [weight for weight, *_ in EFFECTS])
    is_partial = effect not in {Effect.GOOD, Effect.MISSING} and random.random() < 0.45
    affected = sorted(_some(random, nodes, len(nodes) - 1)) if is_partial else ()
    return Behavior(effect, int(soak * random.choice(delays)), tuple(affected))
