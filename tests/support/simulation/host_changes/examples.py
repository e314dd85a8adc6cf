"""Short scenarios with host changes. Unlike seeds, they outlast a new generator."""

from tests.support.simulation.scenario import AppSpec, HostPolicy, Scenario, Step
from tests.support.simulation.versions import Behavior, Effect

APP = AppSpec(
    name="shop", kind="DaemonSet", strategy="rolling", at_once=1, replicas=1, traits=(), policy=None
)


def _example(*steps, size=4, seconds=60, effect=Effect.GOOD, closed_seconds=(0, 0)):
    """Return a scenario. Each step is a time and a kind. Faults and flaws concern the last node."""
    nodes = tuple(f"n{number}" for number in range(size))
    behavior = Behavior(effect, nodes=nodes[-1:])
    return Scenario(
        seed=0,
        nodes=nodes,
        has_internet=True,
        detection_seconds=0,
        pull_seconds=1,
        startup_seconds=0,
        apps=(APP,),
        steps=tuple(
            Step(
                index=index,
                at=at,
                kind=kind,
                app=APP.name,
                nodes=nodes[-1:],
                seconds=seconds,
                behavior=behavior,
            )
            for index, (at, kind) in enumerate(steps)
        ),
        host_policy=HostPolicy(soak=30, closed_seconds=closed_seconds),
    )


HOST_EXAMPLES = {
    "reboot-in-window": _example((0, "patch_hosts"), size=1, closed_seconds=(0, 120)),
    "setting-disconnects-second-node": _example((0, "configure_hosts"), size=2, effect=Effect.DISCONNECT),
    "offline-before-first-change": _example((0, "power_cut"), (20, "patch_hosts"), seconds=470),
    "carrier-evicted-before-its-wave": _example(
        (0, "patch_hosts"), (20, "full_disk"), size=2, closed_seconds=(120, 720)
    ),
    "power-returns-outside-window": _example(
        (0, "patch_hosts"), (4.5, "power_cut"), size=1, seconds=400, closed_seconds=(120, 720)
    ),
    "window-closes-during-installation": _example((0, "patch_hosts"), size=2, closed_seconds=(60, 720)),
    "other-canary-before-reboot": _example(
        (0, "patch_hosts"), (90, "choose_other_canary"), size=2, closed_seconds=(60, 720)
    ),
    "canary-evicted-before-reboot": _example(
        (0, "patch_hosts"), (90, "fill_disk_of_canary"), size=2, seconds=100, closed_seconds=(60, 720)
    ),
    "node-joins-after-updates": _example((0, "join_after_updates"), size=2, closed_seconds=(180, 720)),
    "updates-fail-on-node-that-joins": _example((0, "join_after_updates"), size=2, effect=Effect.CRASH),
    "refused-package-after-abort": _example(
        (0, "power_cut"),
        (20, "upgrade_hosts"),
        (30, "configure_hosts"),
        (340, "abort_host_change"),
        seconds=420,
        effect=Effect.MISSING,
    ),
    "abort-of-package-after-catching-up": _example(
        (0, "change_hosts_during_absence"), (450, "abort_after_success")
    ),
    "abort-of-setting-after-catching-up": _example(
        (1, "change_hosts_during_absence"), (450, "abort_after_success")
    ),
}
