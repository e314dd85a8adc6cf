"""A module that waits for the end of the upgrade that the `package` module has started."""

import time
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.program import ROLLBACK_LINK, STATUS, read_trial_status

DOCUMENTATION = """
module: upgrade_result
short_description: Wait until an upgrade of edgekube has ended
description:
  - Fails with the reason unless the host's last upgrade has succeeded.
  - The module does not run edgekube, so it works while the package is being replaced, and it can be
    repeated after a lost connection.
  - If the upgrade starts to wait for a login, the module returns C(awaits_login). Run it again to confirm
    that SSH works.
author: The edgekube authors
options:
  timeout:
    description: The maximum time to wait, in seconds.
    type: int
    default: 2400
"""
EXAMPLES = """
- name: Wait for the upgrade
  edgekube.fleet.upgrade_result:
"""
ARGUMENTS = {"timeout": {"type": "int", "default": 2400}}
AWAITING_LOGIN = Path("/var/lib/edgekube-upgrade/work/awaiting-login")
POWER_CUT = "The machine lost power"
LOG = "For details, run `sudo journalctl -t edgekube-upgrade` on that host."
OUTCOMES = {"rolled-back": "was rolled back", "failed": "has failed without changing anything"}


def main():
    """Run the module."""
    module = AnsibleModule(ARGUMENTS)
    deadline = time.monotonic() + module.params["timeout"]
    AWAITING_LOGIN.unlink(missing_ok=True)
    while Path(ROLLBACK_LINK).is_symlink() and time.monotonic() < deadline:
        # This process may have outlived its SSH session, so only a new run proves that SSH works.
        if AWAITING_LOGIN.exists():
            module.exit_json(changed=False, awaits_login=True)
        time.sleep(1)
    try:
        status = read_trial_status()
        state, old, new, reason = (status[key] for key in ("state", "from", "to", "reason"))
    except KeyError as error:
        module.fail_json(msg=f"Cannot read the result of the upgrade in {STATUS}: {error!r}\n{LOG}")
    if state != "succeeded":
        outcome = OUTCOMES.get(state, f"is still in progress ({state})")
        module.fail_json(
            msg=f"The upgrade from {old} to {new} {outcome}. {reason}\n{LOG}",
            offline=reason.startswith(POWER_CUT),
        )
    module.exit_json(changed=False)


if __name__ == "__main__":
    main()
