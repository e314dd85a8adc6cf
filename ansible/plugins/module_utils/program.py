"""Calls of the edgekube program on a board."""

import json

PROGRAM = "/usr/bin/edgekube"


def converge(module, words, stdin=None):
    """Run a verb that has `--dry-run` and `-o json`, and end the module with its report."""
    command = [module.params["program"], *words, "-o", "json", *(["--dry-run"] if module.check_mode else [])]
    report = json.loads(output_of(module, command, data=stdin))
    diff = report.pop("diff", "")
    for problem in report.get("problems", ()):
        if problem["fatal"] and not module.check_mode:
            module.warn(f"{problem['problem']}: {problem['fix']}")
    if report["changed"]:
        steps = "".join(f"{step}\n" for step in report.get("steps", ()))
        report["diff"] = {"prepared": diff + steps}
    module.exit_json(**report)


def output_of(module, command, **options):
    """Return what a command prints; ends the module with its error if it fails."""
    code, output, errors = module.run_command(command, expand_user_and_vars=False, **options)
    if code:
        module.fail_json(msg=errors.strip() or output.strip(), cmd=command, rc=code, stdout=output)
    return output
