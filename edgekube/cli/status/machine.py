"""Check this machine and its edgekube services, and fix its settings. This requires Linux and root."""

import argparse
import shlex
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from edgekube import __version__
from edgekube.cli.machine.apply_steps import apply_steps
from edgekube.cli.machine.cluster_flags import local_installation
from edgekube.cli.machine.host import need_root
from edgekube.cli.status.report import StatusReport
from edgekube.config.joining import status as join_status
from edgekube.config.membership import forget_command
from edgekube.config.options import API_PORT, UpOptions
from edgekube.config.paths import AgentPaths, ServerPaths
from edgekube.host.board.checks import network
from edgekube.host.board.preflight import ALL, BEFORE_UP, CONDITIONS, IN_CONTAINER
from edgekube.host.service import upgrade_status
from edgekube.install import (
    fixed_settings,
    fixes,
    installed_trust,
    service_settings,
    settings,
    systemd,
    units,
)
from edgekube.install.firmware.preparation import logged
from edgekube.install.install import ObservedServices, outdated_units
from edgekube.install.local import health, installation, preflight, sandbox, supervisor
from edgekube.install.settings import AGENT, SANDBOX, SERVER, Settings
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.duration import format_age
from edgekube.lib.problems import Problem, ProblemError, merged
from edgekube.lib.problems.catalog.effects import ON_SAME_MACHINE
from edgekube.lib.version import package_version


def check_machine(report: StatusReport, options: argparse.Namespace) -> dict[str, str]:
    """Add the state of this machine and of its services to a report. Raise UsageError without root.

    Returns:
        The connection options for the API server on this machine, or nothing if none is running.
    """
    need_root("status")
    try:
        services, found = _inspect(report.rows, options)
    except ProblemError as error:
        report.add(error.problem)
        return {}
    results = health.check(services, online=options.online, is_gate=options.gate)
    report.local_names = {each.service: each.name for each in results}
    report.add(*plan_problems(found, health.problems_of(results), is_gate=options.gate))
    if not any(each.service == SERVER and each.is_serving for each in results):
        return {}
    kubeconfig = ServerPaths(services[0].files.data_dir).kubeconfig
    # The kubeconfig of a sandbox has the port on the host.
    server = f"https://127.0.0.1:{API_PORT}" if sandbox.is_inside() else options.server
    return {"kubeconfig": str(kubeconfig), "server": server} if kubeconfig.exists() else {}


def plan_problems(
    found: Sequence[Problem], reported: Sequence[Problem], *, is_gate: bool = False
) -> list[Problem]:
    """Return each cause once, from the problems that were just found and those that the services report.

    A problem with a subject concerns an object of the cluster. It is left to the server's list. With
    `is_gate`, only the failures that roll back an upgrade count.
    """
    problems = merged(each for each in (*found, *reported) if not each.subject.kind)
    problems = [each for each in problems if each.fails_gate or not is_gate]
    effects = {effect for each in problems for effect in ON_SAME_MACHINE.get(each.reason, ())}
    specific = {each.reason for each in reported} - health.SYMPTOMS
    return sorted(
        (each for each in problems if each.reason not in effects),
        key=lambda each: (each.reason in health.SYMPTOMS, each.reason not in specific),
    )


def fix_machine(report: StatusReport, options: argparse.Namespace) -> bool:
    """Apply or undo the changes to the boot files and the Wi-Fi defaults. Return whether there were any."""
    root = installation.ROOT
    if options.undo:
        steps = fixes.plan_undo(root)
        needs_reboot = True
    else:
        failures = preflight.failures_of(settings.in_effect(), BEFORE_UP, remember=False)
        steps = fixes.plan_fixes(failures, root)
        needs_reboot = fixes.needs_reboot(failures)
    if steps:
        apply_steps(steps if options.undo else logged(steps, fixes.undo_log(root)), options)
    report.rows["To change" if options.dry_run else "Changed"] = (
        ", ".join(step.summary for step in steps) + (" (takes effect after a reboot)" if needs_reboot else "")
        if steps
        else "nothing on this machine. For another node, run this command after: edgekube node ssh NODE"
    )
    return bool(steps)


def _inspect(
    rows: dict[str, str], options: argparse.Namespace
) -> tuple[list[health.LocalService], list[Problem]]:
    """Add the summary to `rows`. Return this machine's services, and the problems found without them."""
    if sandbox.is_inside():
        services = health.sandbox_services(1)
        roles = [each.files.service for each in services]
        logs = Path(sandbox.plan_of(1)["log_dir"])
        rows["Services"] = ", ".join(roles) or "none"
        values = {"data-dir": services[0].files.data_dir.parent} if services else {}
        own = Settings(AGENT if AGENT in roles else SERVER, values)
        found = preflight.failures_of(own, (*CONDITIONS, *IN_CONTAINER, network.broker), remember=False)
        return services, [*found, *_supervisor_problems(rows, logs)]
    cluster, installed = local_installation(options.data_dir)
    check = partial(preflight.failures_of, remember=not options.dry_run)
    problems = list(_unit_problems(rows, installed)) if installed.role else []
    if services := health.installed_services(installed):
        return services, [*problems, *check(installed, ALL), *_membership_problems(rows, installed)]
    has_data = any((cluster.data_dir / name).exists() for name in (SERVER, AGENT))
    if options.local and not (options.data_dir or installed.role or has_data):
        rows["Services"] = "none installed, so only the requirements of a node were checked"
        return [], list(check(installed, ALL))
    problems += [*check(Settings(SANDBOX), BEFORE_UP), *_up_problems(rows, cluster)]
    return health.supervised_services(cluster), problems


def _up_problems(rows: dict[str, str], cluster: UpOptions) -> Iterator[Problem]:
    logs = cluster.data_dir / "logs"
    rows |= {
        "Cluster": cluster.name,
        "Status": "stopped",
        "API server": f"https://127.0.0.1:{cluster.port}",
        "Data": str(cluster.data_dir),
        "Logs": str(logs),
        "Kubeconfig": str(ServerPaths(cluster.data_dir / SERVER).kubeconfig),
    }
    if sandbox.find(cluster.run_dir, cluster.name) is None:
        yield health.stopped(cluster)
    else:
        yield from _supervisor_problems(rows, logs)


def _supervisor_problems(rows: dict[str, str], logs: Path) -> Iterator[Problem]:
    crashes = supervisor.crashes_of(logs, time.monotonic())
    rows["Status"] = "; ".join(["restarting" if crashes else "running", *crashes])
    if crashes:
        command = shlex.join(["sudo", "tail", *map(str, sorted(logs.glob("*.log")))])
        yield Problem(reason="CrashLoop", message="A program keeps exiting.", values={"log_command": command})


def _unit_problems(rows: dict[str, str], installed: Settings) -> Iterator[Problem]:
    observed = installation.observe()
    rows["Version"] = package_version() or __version__
    rows["Settings"] = f"{settings.CONFIG_FILE} (role: {installed.role})"
    for service in installed.services:
        name = units.unit_name(service)
        state = observed.states[name]
        age = f" for {format_age(time.monotonic() - state.since)}" if state.active == "active" else ""
        notes = (
            f"{state.active} ({state.sub}){age}",
            state.restarts and f"restarts: {state.restarts}",
            state.status,
        )
        rows[service.title()] = "; ".join(str(note) for note in notes if note)
        if state.active == "inactive":
            yield Problem(reason="ServiceStopped", message=f"{name} is not running.")
        elif state.active != "active":
            yield Problem(
                reason=health.NOT_STARTED,
                message=f"{name} is {state.active}. Its last log line is: {systemd.log_tail(name, lines=1)}",
                values={"log_command": f"sudo journalctl -u {name} -n 50"},
            )
    yield from _settings_problems(installed, observed)
    yield from upgrade_status.find_rollbacks()


def _settings_problems(installed: Settings, observed: ObservedServices) -> Iterator[Problem]:
    try:
        arguments = service_settings.checked_arguments(installed, has_token=settings.TOKEN_FILE.exists())
    except EdgekubeError as error:
        yield Problem(reason="InvalidSettings", message=str(error).partition("\n")[0])
        return
    written = settings.load().values
    for key in fixed_settings.KEYS:
        if written.get(key) != installed.values.get(key):
            yield Problem(reason="SettingsPending", message=f"{key} was changed in {settings.CONFIG_FILE}.")
    for name in outdated_units(installation.desired(installed, arguments), observed):
        if observed.states[name].active == "active":
            yield Problem(reason="SettingsPending", message=f"{name} must be restarted.")


def _membership_problems(rows: dict[str, str], installed: Settings) -> Iterator[Problem]:
    yield from installed_trust.conflicts(installed, installed_trust.stored_token(installed))
    if SERVER in installed.services:
        ready = installation.is_api_ready(installed)
        rows["API server"] = f"{settings.local_url(installed)} ({'ready' if ready else 'not ready'})"
        rows["Kubeconfig"] = str(ServerPaths(installed.data_dir / SERVER).kubeconfig)
        if not ready:
            yield Problem(reason="ApiNotReady", message="The request for /readyz has failed.")
    if AGENT in installed.services:
        member = installation.member(installed)
        paths = AgentPaths(installed.data_dir / AGENT)
        rows["Node"] = f"{member.node_name} in cluster {member.facts.cluster}" if member else "has not joined"
        cause = join_status.read(paths)
        if member is None:
            yield Problem(reason="NotJoined", message=cause or "No server has admitted the node yet.")
        elif cause:
            command = f"{forget_command(paths.membership)} && sudo systemctl restart {units.unit_name(AGENT)}"
            yield Problem(reason="NotAdmitted", message=cause, values={"command": command})
    rows |= {"Data": str(installed.data_dir), "Logs": "sudo journalctl -u 'edgekube-*'"}
