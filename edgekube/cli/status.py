"""`edgekube status`: what runs on this machine, what is wrong, and what to type."""

import argparse
import json
import time
from dataclasses import asdict, dataclass, field

from edgekube import __version__
from edgekube.app import installation, preflight, sandbox, supervisor
from edgekube.app.joining import installed_trust, join_status
from edgekube.app.options import UpOptions
from edgekube.app.paths import AgentPaths, ServerPaths
from edgekube.board.base import PreflightFailure
from edgekube.board.preflight import Depth
from edgekube.cli import changes, service_flags
from edgekube.cli.cluster_flags import add_cluster, existing_cluster
from edgekube.cli.hints import pasteable
from edgekube.cli.machine import need_root
from edgekube.lib.errors import EdgekubeError
from edgekube.provision import fixed_settings, settings, systemd, units
from edgekube.provision.install import ObservedServices, outdated_units
from edgekube.provision.settings import AGENT, SANDBOX, SERVER, Settings

NOT_RUNNING = 3
"""The exit code, as systemctl's."""
APPLY = "sudo edgekube install"


@dataclass(slots=True)
class StatusReport:
    """Rows to print, and problems; the machine is healthy if none is fatal."""

    rows: dict[str, str] = field(default_factory=dict)
    problems: list[PreflightFailure] = field(default_factory=list)

    def fail(self, reason: str, problem: str, *, fix: str, fatal: bool = True) -> None:
        """Add a problem."""
        self.problems.append(PreflightFailure(problem, fix, fatal=fatal, reason=reason))


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments: those of `up`, too."""
    parser.epilog = (
        "The exit code is 3 if something says FAIL. A node that cannot reach its server is healthy."
    )
    add_cluster(parser)
    changes.add_output(parser)


def run(options: argparse.Namespace) -> int:
    """Print the status."""
    need_root("status")
    cluster, report = existing_cluster(options), StatusReport()
    installed = (
        settings.in_effect()
        if systemd.is_booted() and cluster.data_dir == UpOptions().data_dir
        else Settings()
    )
    if installed.role:
        _add_services(report, installed)
        report.problems += preflight.failures_of(installed, Depth.CLUSTER)
    else:
        report.problems += preflight.failures_of(Settings(SANDBOX), Depth.START)
    if installed.role in {"", SANDBOX}:
        _add_supervised(report, cluster)
    else:
        _add_cluster(report, installed)
    healthy = not any(problem.fatal for problem in report.problems)
    if options.output:
        print(json.dumps({"healthy": healthy, **asdict(report)}, indent=2))
    else:
        for name, value in report.rows.items():
            print(f"{name + ':':<12} {value}")
        text = "\n".join(problem.describe() for problem in report.problems) or "No problems found."
        print("\n" + pasteable(text, ("up", "install", "doctor", "board")))
    return 0 if healthy else NOT_RUNNING


def _add_supervised(report: StatusReport, cluster: UpOptions) -> None:
    running = sandbox.find(cluster.run_dir, cluster.name) is not None
    logs = cluster.data_dir / "logs"
    crashes = supervisor.crashes_of(logs, time.monotonic()) if running else []
    status = ("restarting" if crashes else "running") if running else "stopped"
    report.rows |= {
        "Cluster": cluster.name, "Status": "; ".join([status, *crashes]), "API server": f"https://127.0.0.1:{cluster.port}",
        "Data": str(cluster.data_dir), "Logs": str(logs), "Kubeconfig": str(ServerPaths(cluster.data_dir / SERVER).kubeconfig),
    }  # fmt: skip
    if crashes:
        report.fail("Restarting", "a part of the cluster keeps ending", fix=f"read the logs in {logs}")
    elif not running:
        where = "" if cluster.data_dir == UpOptions().data_dir else f" --data-dir {cluster.data_dir}"
        report.fail("Stopped", "the cluster is not running", fix=f"sudo edgekube up{where}")


def _add_services(report: StatusReport, installed: Settings) -> None:
    observed = installation.observe()
    report.rows["Version"] = installation.package_version() or __version__
    report.rows["Settings"] = f"{settings.CONFIG_FILE} (role: {installed.role})"
    for service in installed.services:
        name = units.unit_name(service)
        state = observed.states[name]
        age = f" for {_age(time.monotonic() - state.since)}" if state.active == "active" else ""
        notes = (
            f"{state.active} ({state.sub}){age}",
            state.restarts and f"restarts: {state.restarts}",
            state.status,
        )
        report.rows[service.title()] = "; ".join(str(note) for note in notes if note)
        if state.active == "inactive":
            report.fail("ServiceStopped", f"{name} is not running", fix=APPLY)
        elif state.active != "active":
            problem = f"{name} is {state.active}; its last line: {systemd.log_tail(name, lines=1)}"
            report.fail("ServiceNotStarted", problem, fix=f"sudo journalctl -u {name} -n 50")
    _add_pending(report, installed, observed)


def _add_pending(report: StatusReport, installed: Settings, observed: ObservedServices) -> None:
    try:
        arguments = service_flags.checked_arguments(installed, has_token=settings.TOKEN_FILE.exists())
    except EdgekubeError as error:
        problem, fix = str(error).partition("\n")[0], f"correct {settings.CONFIG_FILE}, then: {APPLY}"
        report.fail("InvalidSettings", problem, fix=fix, fatal=False)
        return
    written = settings.load().values
    if edited := [key for key in fixed_settings.KEYS if written.get(key) != installed.values.get(key)]:
        problem = f"changed in {settings.CONFIG_FILE}, but not in effect: {', '.join(edited)}"
        report.fail("SettingsPending", problem, fix=APPLY, fatal=False)
    for name in outdated_units(installation.desired(installed, arguments), observed):
        if observed.states[name].active == "active":
            report.fail(
                "RestartPending",
                f"{name} runs with older settings or another version",
                fix=APPLY,
                fatal=False,
            )


def _add_cluster(report: StatusReport, installed: Settings) -> None:
    report.problems += installed_trust.conflicts(installed, installed_trust.stored_token(installed))
    if SERVER in installed.services:
        ready = installation.is_api_ready(installed)
        report.rows["API server"] = f"{settings.local_url(installed)} ({'ready' if ready else 'not ready'})"
        report.rows["Kubeconfig"] = str(ServerPaths(installed.data_dir / SERVER).kubeconfig)
        if not ready:
            report.fail(
                "ApiNotReady", "the API server is not ready", fix="sudo journalctl -u edgekube-server -n 50"
            )
    if AGENT in installed.services:
        member = installation.member(installed)
        report.rows["Node"] = (
            f"{member.node_name} in cluster {member.facts.cluster}" if member else "has not joined"
        )
        why = join_status.read(AgentPaths(installed.data_dir / AGENT))
        if member is not None and why:
            file = AgentPaths(installed.data_dir / AGENT).membership
            anew = f"sudo rm {file} && sudo systemctl restart {units.unit_name(AGENT)}"
            report.fail(
                "NotAdmitted", why, fix=f"on the server: edgekube board list; if it was removed, here: {anew}"
            )
        elif member is None:
            fix = f"approve it (on the server: edgekube board list), or: {APPLY} --server https://HOST:6443 --token-file FILE"
            report.fail("NotJoined", why or "the node has not joined a cluster", fix=fix)
    report.rows |= {"Data": str(installed.data_dir), "Logs": "sudo journalctl -u 'edgekube-*'"}


def _age(seconds: float) -> str:
    size, unit = next(
        (row for row in ((86400, "d"), (3600, "h"), (60, "m")) if seconds >= 2 * row[0]), (1, "s")
    )
    return f"{int(seconds / size)}{unit}"
