"""Table printers for RolloutPolicy and StagedRollout."""

from datetime import datetime
from typing import Any

import msgspec

from edgekube.api.edge.staged_rollouts import reported_state
from edgekube.api.kinds.edgekube_rollouts_v1 import LAST_WAVE, RolloutPolicySpec, StagedRolloutStatus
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
    status = msgspec.convert(rollout.get("status", {}), StagedRolloutStatus)
    phase, message = reported_state(status)
    states = [node.state for node in status.nodes]
    updated = sum(node.revision == status.revision and node.reason != "NotReady" for node in status.nodes)
    return [
        name(rollout),
        phase if status.phase else NONE,
        next((wave.name for wave in status.waves if wave.phase != "Complete"), NONE),
        f"{updated}/{len(status.nodes)}",
        states.count("Failed"),
        states.count("Offline"),
        age(rollout, now),
        status.policy or NONE,
        message,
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
