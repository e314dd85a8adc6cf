"""A module that runs on a server and follows the rollout that `edgekube node upgrade` has started."""

import json
import time

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.program import ROLLOUT_STATUS

DOCUMENTATION = """
module: upgrade_result
short_description: Wait until the cluster has upgraded its online nodes
description:
  - Fails with the reason if the rollout has failed, or has been blocked or paused for two minutes.
  - Returns C(is_running) after five minutes, so that the SSH connection is never idle for long.
author: The edgekube authors
options:
  outage_timeout: {description: The seconds for which the server may be down., type: int, required: true}
"""
ATTEMPT_SECONDS = 300
HALT_SECONDS = 120
POLL_SECONDS = 5


def read_status(module):
    """Return the rollout's status. Both the server and its command are unavailable during their upgrade."""
    deadline = time.monotonic() + module.params["outage_timeout"]
    while True:
        _, output, errors = module.run_command(ROLLOUT_STATUS)
        if output:
            return json.loads(output)
        if time.monotonic() > deadline:
            module.fail_json(msg=f"Cannot read the state of the upgrade: {errors.strip()}")
        time.sleep(POLL_SECONDS)


def phase_of(status):
    """Return the rollout's phase. It counts as complete if it only waits for nodes that were offline before.

    A node that goes offline during its trial has another reason, because the new version may be the cause.
    """
    late = [node for node in status.get("nodes", ()) if node["state"] not in {"Updated", "Pinned"}]
    is_waiting = status.get("reason") in {"NoUsableNode", "WaitingForNodes"}
    if is_waiting and {node.get("reason") for node in late} == {"NodeOffline"}:
        return "Complete"
    has_failure = any(node["state"] == "Failed" for node in late)
    return "Failed" if status["phase"] == "Complete" and has_failure else status["phase"]


def main():
    """Run the module."""
    module = AnsibleModule({"outage_timeout": {"type": "int", "required": True}})
    started_at = time.monotonic()
    progressed_at = started_at
    while (phase := phase_of(status := read_status(module))) not in {"Complete", "RolledBack", "Failed"}:
        if phase == "Progressing":
            progressed_at = time.monotonic()
            if progressed_at - started_at > ATTEMPT_SECONDS:
                module.exit_json(is_running=True, msg=status["message"])
        elif time.monotonic() - progressed_at > HALT_SECONDS:
            break
        time.sleep(POLL_SECONDS)
    nodes = status.get("nodes", ())
    if phase != "Complete":
        reasons = {each["name"]: each.get("message") for each in nodes if each["state"] == "Failed"}
        module.fail_json(msg=f"{phase}: {status['message']}", failed_nodes=reasons)
    if late := [each["name"] for each in nodes if each["state"] != "Updated"]:
        module.warn(f"These nodes catch up when they are online and not pinned: {', '.join(late)}")
    module.exit_json(msg=status["message"])


if __name__ == "__main__":
    main()
