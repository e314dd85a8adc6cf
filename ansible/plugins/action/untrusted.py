"""Run a module on a host without letting that host set variables.

The result of any module can contain facts, and by default Ansible turns them into variables that override the
inventory. A compromised host could thereby choose the arguments of tasks on the server and on the control
node. meta/runtime.yml therefore routes each action of this collection to this plugin. For example,
`edgekube.fleet.copy` runs `ansible.builtin.copy` and discards the facts in its result.

A connection through the agent ends when the agent restarts. An idempotent task can set the variable
`edgekube_reconnect_seconds`. The plugin then repeats the task for that long while the host is unreachable.
"""

import time

from ansible.errors import AnsibleActionFail, AnsibleConnectionFailure

from ansible.plugins.action import ActionBase

from ..plugin_utils.host_results import checked_facts, without_facts
from ..plugin_utils.offline import run_unless_offline

OWN_MODULES = {"board_facts", "prepare", "services", "upgrade_plan", "upgrade_result", "wait"}
RETRY_SECONDS = 2


class ActionModule(ActionBase):
    """The action behind the names that meta/runtime.yml lists."""

    def run(self, tmp=None, task_vars=None):
        """Return the result of the task's module, without the facts that the host has added."""
        return run_unless_offline(self, lambda: self._run_checked(tmp, task_vars), task_vars=task_vars)

    def _run_checked(self, tmp, task_vars):
        name = self._task.action.rpartition(".")[2]
        result = self._run_reconnecting(name, tmp, task_vars=task_vars)
        safe = without_facts(result)
        if name == "board_facts" and not result.get("failed"):
            try:
                safe["ansible_facts"] = safe.get("ansible_facts", {}) | {"edgekube": checked_facts(result)}
            except ValueError as error:
                raise AnsibleActionFail(str(error)) from error
        return safe

    def _run_reconnecting(self, name, tmp, *, task_vars):
        seconds = float(self._templar.template(task_vars.get("edgekube_reconnect_seconds", 0)))
        deadline = time.monotonic() + seconds
        earlier = {}
        while True:
            try:
                return self._action(name).run(tmp, task_vars) | earlier
            except AnsibleConnectionFailure:
                if time.monotonic() >= deadline:
                    raise
            # The interrupted attempt restarted the agent, so the next one finds nothing left to change.
            earlier = {"changed": True} if name == "services" else {}
            # The host may have removed the temporary directory of the interrupted attempt.
            self._connection._shell.tmpdir = None
            time.sleep(RETRY_SECONDS)

    def _action(self, name):
        """Return the action plugin that Ansible would have used for the module."""
        task = self._task.copy()
        task.action = f"{'edgekube.fleet' if name in OWN_MODULES else 'ansible.builtin'}.{name}"
        loader = self._shared_loader_obj.action_loader
        has_action = name not in OWN_MODULES and loader.has_plugin(task.action)
        return loader.get(
            task.action if has_action else "ansible.builtin.normal",
            task=task,
            connection=self._connection,
            play_context=self._play_context,
            loader=self._loader,
            templar=self._templar,
            shared_loader_obj=self._shared_loader_obj,
        )
