"""A module that runs `edgekube install` or `edgekube uninstall`."""

import json
import time
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.program import PROGRAM, ROLLBACK_LINK, converge, read_trial_status

DOCUMENTATION = """
module: services
short_description: Install or remove the settings and systemd units of edgekube
description:
  - Runs C(edgekube install) or C(edgekube uninstall). Only a service whose settings or program changed is
    restarted.
author: The edgekube authors
extends_documentation_fragment: edgekube.fleet.program
options:
  change_id:
    description:
      - A unique name for the trial of changed settings. If the module is repeated with the same name after a
        lost connection, it reports the result of that trial and does not start another one.
    type: str
  state:
    description: V(absent) also stops all pods and deletes all data, local volumes included.
    type: str
    choices: [present, absent]
    default: present
  settings:
    description: The complete contents of C(/etc/edgekube/config.yaml), which are C(role) and the server and
      agent flags.
    type: dict
  token:
    description: A join token. It is passed to edgekube on standard input.
    type: str
"""
EXAMPLES = """
- name: Run an agent
  edgekube.fleet.services:
    settings: {role: agent, server: "https://192.168.1.10:6443", max-pods: 20}
    token: "{{ vault_token }}"
"""
RETURN = """
restarted:
  description: The units that were restarted.
  returned: when O(state=present)
  type: list
"""
ARGUMENTS = {
    "program": {"type": "path", "default": PROGRAM},
    "state": {"choices": ["present", "absent"], "default": "present"},
    "change_id": {},
    "settings": {"type": "dict"},
    "token": {"no_log": True},
}
TRIAL_SECONDS = 2400


def await_trial(module, change_id):
    """If the trial with this ID has started, wait for its end, and fail unless it has succeeded."""
    if read_trial_status().get("id") != change_id:
        return
    deadline = time.monotonic() + TRIAL_SECONDS
    while Path(ROLLBACK_LINK).is_symlink() and time.monotonic() < deadline:
        time.sleep(1)
    status = read_trial_status()
    if status.get("state") != "succeeded":
        module.fail_json(msg=f"The new settings were not kept. {status.get('reason', '')}")


def main():
    """Run the module."""
    module = AnsibleModule(
        ARGUMENTS, required_if=[("state", "present", ["settings"])], supports_check_mode=True
    )
    if module.params["state"] == "absent":
        converge(module, ["uninstall", "--yes"])
    if change_id := module.params["change_id"]:
        await_trial(module, change_id)
        module.run_command_environ_update = {"EDGEKUBE_CHANGE_ID": change_id}
    token = {"token": module.params["token"]} if module.params["token"] else {}
    converge(module, ["install", "--config", "-"], json.dumps({**module.params["settings"], **token}))


if __name__ == "__main__":
    main()
