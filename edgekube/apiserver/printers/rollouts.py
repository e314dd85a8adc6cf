"""Table printers for RolloutPolicy and StagedRollout."""

from datetime import datetime
from typing import Any

from edgekube.api.kinds.edgekube_rollouts_v1 import LAST_WAVE, RolloutPolicySpec
from edgekube.apiserver.printers.base import AGE, NONE, Printer, age, columns, integer, name
from edgekube.lib.json_types import JsonObject


def policy_cells(policy: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a RolloutPolicy."""
    spec = policy.get("spec", {})
    defaults = RolloutPolicySpec()
    window = spec.get("maintenanceWindow", {})
    return [
        name(policy),
        ",".join([*(wave.get("name", "") for wave in spec.get("waves", ())), LAST_WAVE]),
        f"{spec.get('soakSeconds', defaults.soak_seconds)}s",
        str(spec.get("maxFailures", defaults.max_failures)),
        f"{','.join(window.get('days', ()))} {window.get('hours', '')}".strip() or NONE,
        age(policy, now),
    ]


def rollout_cells(rollout: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a StagedRollout."""
    status = rollout.get("status", {})
    nodes = status.get("nodes", ())
    states = [node.get("state") for node in nodes]
    unfinished = (wave.get("name") for wave in status.get("waves", ()) if wave.get("phase") != "Complete")
    return [
        name(rollout),
        status.get("phase", NONE),
        next(unfinished, NONE),
        f"{sum(node.get('revision') == status.get('revision') for node in nodes)}/{len(nodes)}",
        states.count("Failed"),
        states.count("Offline"),
        age(rollout, now),
        status.get("policy", NONE),
        status.get("message", ""),
    ]


PRINTERS = {
    "rolloutpolicies.edgekube.io": Printer(
        columns("Waves", "Soak", "Max Failures", "Window", AGE), policy_cells
    ),
    "stagedrollouts.edgekube.io": Printer(
        columns(
            "Phase", "Wave", "Updated", integer("Failed"), integer("Offline"), AGE, wide=("Policy", "Message")
        ),
        rollout_cells,
    ),
}
