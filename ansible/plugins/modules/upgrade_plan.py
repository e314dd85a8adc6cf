"""A module that runs on a server and decides whether the cluster needs the rollout of a version."""

import json

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.program import PROGRAM, ROLLOUT_STATUS, output_of

DOCUMENTATION = """
module: upgrade_plan
short_description: Decide whether a cluster needs an upgrade of edgekube
description:
  - Returns C(needs_rollout), and C(is_last_change) if the cluster's latest rollout is this upgrade.
author: The edgekube authors
options:
  version: {description: The requested version., type: str, required: true}
  installed: {description: The server's version. The module fails if it is newer., type: str, required: true}
"""
ARGUMENTS = {"version": {"required": True}, "installed": {"required": True}}
CARRIER = [PROGRAM, "get", "daemonset/host-changes", "-n", "kube-system", "--ignore-not-found", "-o", "json"]


def plan(version, changes, *, phase, node_versions):
    """Return the module's result, given the cluster's host changes and the phase of the last one."""
    upgrades = [each for each in changes if each["kind"] == "package"]
    if not upgrades or version not in upgrades[-1]["name"].split():
        return {"needs_rollout": any(each != version for each in node_versions), "is_last_change": False}
    is_last_change = upgrades[-1] is changes[-1]
    return {"needs_rollout": is_last_change and phase == "RolledBack", "is_last_change": is_last_change}


def main():
    """Run the module."""
    module = AnsibleModule(ARGUMENTS, supports_check_mode=True)
    version = module.params["version"]
    installed = module.params["installed"]
    if module.run_command(["dpkg", "--compare-versions", installed, "le", version])[0]:
        module.fail_json(
            msg=f"This server has version {installed}, and is not downgraded to {version}. "
            "To undo an upgrade, run: edgekube rollout undo daemonset/kube-system/host-changes"
        )
    changes = []
    phase = ""
    if carrier := output_of(module, CARRIER).strip():
        annotations = json.loads(carrier)["spec"]["template"]["metadata"]["annotations"]
        changes = json.loads(annotations["edgekube.io/host-changes"]).get("changes", [])
        phase = json.loads(module.run_command(ROLLOUT_STATUS)[1] or "{}").get("phase")
    nodes = json.loads(output_of(module, [PROGRAM, "node", "list", "-o", "json"]))["items"]
    module.exit_json(**plan(version, changes, phase=phase, node_versions=[each["version"] for each in nodes]))


if __name__ == "__main__":
    main()
