"""Let a play continue without an agent that is offline.

Ansible's `any_errors_fatal` treats an unreachable host like a failed one, and Ansible also stops if all hosts
of a batch are unreachable. In a play that sets `edgekube_handles_offline`, the task of an offline agent
therefore succeeds and sets the fact `edgekube_offline`. The play must skip that agent's remaining tasks.
"""

from ansible.errors import AnsibleConnectionFailure

REFUSALS = ("Permission denied", "Host key verification failed")
"""The messages of OpenSSH that show that a host is online, although Ansible calls it unreachable."""


def run_unless_offline(action, run, *, task_vars):
    """Return the result of `run()`, or a result that marks the host as offline.

    A module reports an outage by failing with `offline=True`. The fact's value is the name of the action.
    """
    may_skip = task_vars.get("edgekube_handles_offline") and action._templar.template(
        task_vars["edgekube_is_optional"]
    )
    if not may_skip:
        return run()
    try:
        result = run()
        if not (result.get("failed") and result.get("offline")):
            return result
        reason = result.get("msg")
    except AnsibleConnectionFailure as error:
        reason = str(error)
        # The unreachable host of a delegated task is a server.
        if action._task.delegate_to or any(text in reason for text in REFUSALS):
            raise
        # Otherwise Ansible would connect again to remove this directory.
        action._connection._shell.tmpdir = None
    action._display.warning(f"{task_vars['inventory_hostname']} is skipped: {reason!r}")
    return {"changed": False, "ansible_facts": {"edgekube_offline": action._task.action.rpartition(".")[2]}}
