"""Check the edgekube services of this machine. This requires Linux and root."""

import time
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from edgekube import __version__
from edgekube.api.edge.problems import ListedProblem
from edgekube.cli.machine.cluster_flags import local_installation
from edgekube.cli.machine.host import need_root
from edgekube.cli.status.report import StatusReport
from edgekube.config.joining import status as join_status
from edgekube.config.membership import forget_command
from edgekube.config.options import UpOptions
from edgekube.config.paths import AgentPaths, ServerPaths
from edgekube.host.board.base import PreflightFailure
from edgekube.host.board.preflight import Depth
from edgekube.host.service import upgrade_status
from edgekube.install import fixed_settings, installed_trust, service_settings, settings, systemd, units
from edgekube.install.install import ObservedServices, outdated_units
from edgekube.install.local import health, installation, preflight, sandbox, supervisor
from edgekube.install.settings import AGENT, SANDBOX, SERVER, Settings
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.duration import format_age
from edgekube.lib.problems import Problem, ProblemError

INSTALL_COMMAND = "sudo edgekube install"
NOT_RUNNING = frozenset({"ServiceStopped", "ServiceNotStarted", "Restarting", "NotJoined"})
"""The reasons that already explain why a service has not started."""


def check_machine(report: StatusReport, data_dir: Path | None, *, online: bool = False) -> Path | None:
    """Add the state of this machine's services to a report.

    Args:
        report: The report to add to.
        data_dir: The data directory that was passed to `edgekube up`, or None for the default.
        online: Whether it is a failure that the agent cannot reach the server.

    Returns:
        The administrator's kubeconfig if an API server is running on this machine, and None otherwise.

    Raises:
        UsageError: If the caller is not root.
    """
    need_root("status")
    try:
        cluster, installed = local_installation(data_dir)
    except ProblemError as error:
        report.add(error.problem)
        return None
    results = health.check(health.services_of(cluster, installed), online=online)
    report.local_names = {each.service: each.name for each in results}
    reported = health.problems_of(results)
    report.add(*(each for each in reported if each.reason not in health.SYMPTOMS))
    if installed.role:
        _add_services(report, installed)
        failures = preflight.failures_of(installed, Depth.CLUSTER)
    else:
        failures = preflight.failures_of(Settings(SANDBOX), Depth.START)
    report.problems += map(_problem_of, failures)
    if installed.role in {"", SANDBOX}:
        _add_supervised(report, cluster)
    else:
        _add_cluster(report, installed)
    symptoms = unexplained_symptoms({each.reason for each in report.problems})
    report.add(*(each for each in reported if each.reason in symptoms))
    if not any(each.service == SERVER and each.is_serving for each in results):
        return None
    return ServerPaths((installed if installed.role else cluster).data_dir / SERVER).kubeconfig


def _problem_of(failure: PreflightFailure) -> ListedProblem:
    cause = f"{failure.file} needs this line: {failure.line}" if failure.file and failure.line else ""
    return _listed(
        reason=failure.reason, problem=failure.problem, fatal=failure.fatal, cause=cause, fix=failure.fix
    )


def _add_supervised(report: StatusReport, cluster: UpOptions) -> None:
    running = sandbox.find(cluster.run_dir, cluster.name) is not None
    logs = cluster.data_dir / "logs"
    crashes = supervisor.crashes_of(logs, time.monotonic()) if running else []
    status = ("restarting" if crashes else "running") if running else "stopped"
    report.rows |= {
        "Cluster": cluster.name,
        "Status": "; ".join([status, *crashes]),
        "API server": f"https://127.0.0.1:{cluster.port}",
        "Data": str(cluster.data_dir),
        "Logs": str(logs),
        "Kubeconfig": str(ServerPaths(cluster.data_dir / SERVER).kubeconfig),
    }
    if crashes:
        report.problems.append(
            _listed("Restarting", "a cluster component keeps exiting", fix=f"read the logs in {logs}")
        )
    elif not running:
        report.add(health.stopped(cluster))


def unexplained_symptoms(reasons: set[str]) -> set[str]:
    """Return the reasons of the symptoms that are not caused by a problem with one of the given reasons."""
    symptoms = set(health.SYMPTOMS)
    if reasons.intersection(NOT_RUNNING):
        symptoms.discard(health.NOT_STARTED)
    if "NotAdmitted" in reasons:
        symptoms.discard("NotConnected")
    return symptoms


def _add_services(report: StatusReport, installed: Settings) -> None:
    observed = installation.observe()
    report.rows["Version"] = installation.package_version() or __version__
    report.rows["Settings"] = f"{settings.CONFIG_FILE} (role: {installed.role})"
    for service in installed.services:
        name = units.unit_name(service)
        state = observed.states[name]
        age = f" for {format_age(time.monotonic() - state.since)}" if state.active == "active" else ""
        notes = (
            f"{state.active} ({state.sub}){age}",
            state.restarts and f"restarts: {state.restarts}",
            state.status,
        )
        report.rows[service.title()] = "; ".join(str(note) for note in notes if note)
        if state.active == "inactive":
            report.problems.append(_listed("ServiceStopped", f"{name} is not running", fix=INSTALL_COMMAND))
        elif state.active != "active":
            problem = f"{name} is {state.active}. Its last log line is: {systemd.log_tail(name, lines=1)}"
            report.problems.append(
                _listed("ServiceNotStarted", problem, fix=f"sudo journalctl -u {name} -n 50")
            )
    _add_pending(report, installed, observed)
    if rollback := upgrade_status.last_rollback():
        fix = f"fix the cause, and upgrade again. To dismiss this warning, run: sudo rm {upgrade_status.FILE}"
        report.problems.append(_listed("UpgradeRolledBack", rollback.describe(), fix=fix, fatal=False))


def _add_pending(report: StatusReport, installed: Settings, observed: ObservedServices) -> None:
    try:
        arguments = service_settings.checked_arguments(installed, has_token=settings.TOKEN_FILE.exists())
    except EdgekubeError as error:
        problem = str(error).partition("\n")[0]
        fix = f"correct {settings.CONFIG_FILE}, then run: {INSTALL_COMMAND}"
        report.problems.append(_listed("InvalidSettings", problem, fix=fix, fatal=False))
        return
    written = settings.load().values
    if edited := [key for key in fixed_settings.KEYS if written.get(key) != installed.values.get(key)]:
        problem = (
            f"these settings were changed in {settings.CONFIG_FILE}, but are not in effect yet: "
            f"{', '.join(edited)}"
        )
        report.problems.append(_listed("SettingsPending", problem, fix=INSTALL_COMMAND, fatal=False))
    for name in outdated_units(installation.desired(installed, arguments), observed):
        if observed.states[name].active == "active":
            report.problems.append(
                _listed(
                    "RestartPending",
                    f"{name} must be restarted to use the current settings and the installed version",
                    fix=INSTALL_COMMAND,
                    fatal=False,
                )
            )


def _add_cluster(report: StatusReport, installed: Settings) -> None:
    report.problems += map(
        _problem_of, installed_trust.conflicts(installed, installed_trust.stored_token(installed))
    )
    if SERVER in installed.services:
        ready = installation.is_api_ready(installed)
        report.rows["API server"] = f"{settings.local_url(installed)} ({'ready' if ready else 'not ready'})"
        report.rows["Kubeconfig"] = str(ServerPaths(installed.data_dir / SERVER).kubeconfig)
        if not ready:
            report.problems.append(
                _listed(
                    "ApiNotReady",
                    "the API server is not ready",
                    fix="sudo journalctl -u edgekube-server -n 50",
                )
            )
    if AGENT in installed.services:
        member = installation.member(installed)
        report.rows["Node"] = (
            f"{member.node_name} in cluster {member.facts.cluster}" if member else "has not joined"
        )
        join_problem = join_status.read(AgentPaths(installed.data_dir / AGENT))
        if member is not None and join_problem:
            file = AgentPaths(installed.data_dir / AGENT).membership
            rejoin_command = f"{forget_command(file)} && sudo systemctl restart {units.unit_name(AGENT)}"
            report.problems.append(
                _listed(
                    "NotAdmitted",
                    join_problem,
                    fix=(
                        "on the server, run: edgekube node list. If the node was removed, run this "
                        f"here to join again: {rejoin_command}"
                    ),
                )
            )
        elif member is None:
            fix = (
                "approve the node on the server (see: edgekube node list), or join with a token: "
                f"{INSTALL_COMMAND} --server https://HOST:6443 --token-file FILE"
            )
            report.problems.append(
                _listed("NotJoined", join_problem or "the node has not joined a cluster", fix=fix)
            )
    report.rows |= {"Data": str(installed.data_dir), "Logs": "sudo journalctl -u 'edgekube-*'"}


def _listed(
    reason: str, problem: str, *, fix: str, fatal: bool = True, cause: str = "", **fields: Any
) -> ListedProblem:
    listed = ListedProblem.of(Problem(reason=reason, message=cause))
    return replace(
        listed,
        summary=problem,
        remedy=fix,
        severity="Critical" if fatal else "Warning",
        **{"command": "", **fields},
    )
