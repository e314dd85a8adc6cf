"""Upload the bundle files that a host lacks as one archive, then run the `package` module."""

import shlex
import tempfile

from ansible.plugins.action import ActionBase

from ..module_utils.program import PROGRAM, ROLLBACK_LINK
from ..plugin_utils.bundle import files_to_send, write_archive
from ..plugin_utils.host_results import without_facts
from ..plugin_utils.offline import run_unless_offline

INSTALLED = shlex.join(["dpkg-query", "--show", r"--showformat=${db:Status-Status} ${Package} ${Version}\n"])
UPGRADING = "upgrading"
QUERY = f"{INSTALLED}; test ! -L {ROLLBACK_LINK} || echo {UPGRADING}"


class ActionModule(ActionBase):
    """The part of edgekube.fleet.package that runs on the control node."""

    def run(self, tmp=None, task_vars=None):
        """Return the task's result."""
        super().run(tmp, task_vars)
        return run_unless_offline(self, lambda: self._converge(task_vars), task_vars=task_vars)

    def _converge(self, task_vars):
        try:
            if self._task.args.get("state") == "absent" or "bundle" not in self._task.args:
                return without_facts(self._execute_module(task_vars=task_vars))
            return without_facts(self._install(self._task.args["bundle"], task_vars))
        finally:
            self._remove_tmp_path(self._connection._shell.tmpdir)

    def _install(self, bundle, task_vars):
        lines = self._low_level_execute_command(QUERY, sudoable=False)["stdout_lines"]
        # During an upgrade, dpkg lists a version that may still be rolled back.
        if UPGRADING in lines:
            return {
                "failed": True,
                "msg": "A change to this host is in progress. Run the playbook again when it has ended.",
            }
        rows = map(str.split, lines)
        installed = {row[1]: row[2] for row in rows if len(row) == 3 and row[0] == "installed"}
        before = installed.get("edgekube", "")
        missing = "".join(f"{name}\n" for name in bundle["included"] if name not in installed)
        keep_version = bool(self._task.args.get("keep_version")) and before not in {"", bundle["version"]}
        if keep_version:
            is_needed = missing or (bundle["repository"] and self._is_newer(bundle["version"], before))
            if not is_needed or self._task.check_mode:
                return {"changed": bool(missing), "program": PROGRAM}
        elif before == bundle["version"] and not missing:
            return {"changed": False, "program": PROGRAM}
        names = [bundle["package"]] if self._task.check_mode else files_to_send(bundle, installed)
        remote = f"{self._connection._shell.tmpdir or self._make_tmp_path()}/bundle.tar"
        with tempfile.NamedTemporaryFile() as archive:
            try:
                write_archive(archive.name, bundle, names=names)
            except ValueError as error:
                return {"failed": True, "msg": str(error)}
            self._transfer_file(archive.name, remote)
        arguments = {"bundle": bundle, "archive": remote, "keep_version": keep_version}
        result = self._execute_module(module_args=arguments, task_vars=task_vars)
        diff = {
            "before": before and f"edgekube {before}\n",
            "after": f"edgekube {before if keep_version else bundle['version']}\n{missing}",
        }
        return {**result, "diff": diff}

    def _is_newer(self, version, other):
        """Compare two versions on the host, because the control node may not have dpkg."""
        command = shlex.join(["dpkg", "--compare-versions", version, "gt", other])
        return self._low_level_execute_command(command, sudoable=False)["rc"] == 0
