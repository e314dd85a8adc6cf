"""Run the edgekube executable from a module on a managed host."""

import json
from pathlib import Path

PROGRAM = "/usr/bin/edgekube"
ROLLBACK_LINK = "/etc/systemd/system/multi-user.target.wants/edgekube-rollback.service"
"""This link exists from the start of an upgrade until its end. See edgekube/install/upgrade.sh."""
STATUS = Path("/var/lib/edgekube-upgrade/status")
ROLLOUT_STATUS = [PROGRAM, "rollout", "status", "daemonset/kube-system/host-changes", "--no-watch", "-ojson"]


def read_trial_status():
    """Return the fields of the last upgrade or other change on trial, or {} if they cannot be read."""
    try:
        return dict(line.partition("=")[::2] for line in STATUS.read_text(errors="replace").splitlines())
    except OSError:
        return {}


def converge(module, words, stdin=None):
    """Run a subcommand that supports `--dry-run` and `-o json`, and exit the module with its report."""
    command = [module.params["program"], *words, "-o", "json", *(["--dry-run"] if module.check_mode else [])]
    report = json.loads(output_of(module, command, data=stdin))
    diff = report.pop("diff", "")
    for problem in report.get("problems", ()):
        # A failure ends the command. This is the only warning that keeps pods from running.
        if problem["reason"] == "MemoryCgroupMissing" and not module.check_mode:
            module.warn(f"{problem['message']} {problem['remedy']} {problem['command']}")
    if report["changed"]:
        steps = "".join(f"{step}\n" for step in report.get("steps", ()))
        report["diff"] = {"prepared": diff + steps}
    module.exit_json(**report)


def output_of(module, command, **options):
    """Run a command and return its standard output. If the command fails, fail the module."""
    code, output, errors = module.run_command(command, expand_user_and_vars=False, **options)
    if code:
        module.fail_json(msg=errors.strip() or output.strip(), cmd=command, rc=code, stdout=output)
    return output
