"""The shortest scenarios for faults that searches have found. Unlike seeds, they outlast a new generator."""

from dataclasses import replace

from tests.support.simulation.scenario import AppSpec, Scenario, Step, Storage
from tests.support.simulation.versions import Behavior
from tests.support.simulation.volumes.steps import LATE_APP, MAIN_APP


def _example(*kinds, at=10, seconds=5, nodes=("n0",), traits=(), **storage):
    """Return a scenario with two nodes, whose steps all start at the same time."""
    if storage.get("is_fenced"):
        traits = (*traits, "evictable")
    app = AppSpec(
        name=MAIN_APP,
        kind="StatefulSet",
        strategy="rolling",
        at_once=1,
        replicas=1,
        traits=("volume", *traits),
        policy=None,
        storage=Storage(**storage),
    )
    return Scenario(
        seed=0,
        nodes=("n0", "n1"),
        has_internet=True,
        detection_seconds=0,
        pull_seconds=1,
        startup_seconds=0,
        apps=(app, replace(app, name=LATE_APP, replicas=0)),
        steps=tuple(
            Step(
                index=index, at=at, kind=kind, app=MAIN_APP, nodes=nodes, seconds=seconds, behavior=Behavior()
            )
            for index, kind in enumerate(kinds)
        ),
        patience_seconds=120 if app.storage.is_fenced else 20,
        has_backups=bool({"restore_volumes", "restore_first_volume_only"}.intersection(kinds)),
    )


EXAMPLES = {
    "claim-newer-than-snapshot": _example("restore_after_new_claim", copies=1),
    "failover-newer-than-snapshot": _example("restore_after_failover"),
    "failover-to-old-copy": _example(
        "primary_dies_with_old_copy", seconds=100, nodes=("n0", "n1"), is_fenced=True
    ),
    "current-copy-becomes-old": _example("primary_dies_with_old_copy", at=170, idle_seconds=100),
    "failover-of-two-volumes": _example("primary_dies", at=30, volumes=2),
    "backup-of-two-volumes": _example("restore_volumes", at=190, volumes=2, copies=1),
    "interrupted-restore": _example("restore_first_volume_only", at=190, volumes=2),
    "newer-data-is-wiped": _example("lose_all_records_of_failover"),
    "newer-data-is-removed": _example("lose_all_records_of_failover", nodes=("n0", "n1")),
    "boot-without-server": _example("boot_without_server"),
    "confined-app-without-pod": _example("scale_to_zero", seconds=60, traits=("avoids-first-node",)),
}
