"""Collect the problems that the server and the agent of this machine report."""

import shlex
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from edgekube.config.options import UpOptions
from edgekube.host.service.health_socket import CRASH_LOOP, CRASH_LOOP_EXITS, FOLDER, HealthFiles
from edgekube.install import units
from edgekube.install.local import sandbox
from edgekube.install.settings import AGENT, SERVER, Settings
from edgekube.lib.problems import Problem

NOT_STARTED = "NotStarted"
NOT_RESPONDING = "NotResponding"
SYMPTOMS = frozenset(
    {
        NOT_STARTED,
        NOT_RESPONDING,
        CRASH_LOOP,
        "RepeatedError",
        "LoopFailed",
        "StoreNotWritable",
        "BrokerNotDelivering",
        "NotConnected",
        "RuntimeFailing",
        "DnsFailing",
    }
)
"""The reasons that are often the consequence of another problem, and are therefore listed last."""


@dataclass(frozen=True, slots=True)
class LocalService:
    """A server or an agent on this machine, and the shell command that prints its log."""

    files: HealthFiles
    log_command: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceHealth:
    """The state of the "server" or "agent" (`service`). `is_serving` means that it started and responds."""

    service: str
    name: str
    """The name of the server or the node, or "" if it is unknown."""
    is_serving: bool
    problems: tuple[Problem, ...]


def installed_services(settings: Settings) -> list[LocalService]:
    """Return the server and the agent that systemd runs with these settings."""
    return [
        LocalService(
            HealthFiles(name, settings.data_dir / name), f"sudo journalctl -u {units.unit_name(name)} -n 50"
        )
        for name in (SERVER, AGENT)
        if name in settings.services
    ]


def supervised_services(cluster: UpOptions) -> list[LocalService]:
    """Return the server and the agent that `edgekube up` runs, or nothing if the cluster is stopped."""
    machine = sandbox.find(cluster.run_dir, cluster.name)
    return sandbox_services(machine.pid) if machine else []


def sandbox_services(pid: int) -> list[LocalService]:
    """Return the server and the agent that the supervisor with this PID runs."""
    plan = sandbox.plan_of(pid)
    # A sandbox has its own instance of the folder, which is visible through its supervisor process.
    folder = Path(f"/proc/{pid}/root{FOLDER}")
    return [
        LocalService(
            HealthFiles(name, Path(command[command.index("--data-dir") + 1]), folder),
            shlex.join(["sudo", "tail", "-n", "50", f"{plan['log_dir']}/{name}.log"]),
        )
        for name, command in plan.get("children", ())
        if name in {SERVER, AGENT} and "--data-dir" in command
    ]


def stopped(cluster: UpOptions) -> Problem:
    """Return the problem that the cluster of `edgekube up` is not running."""
    where = () if cluster.data_dir == UpOptions().data_dir else ("--data-dir", str(cluster.data_dir))
    command = shlex.join(["sudo", "edgekube", "up", *where])
    return Problem(reason="ClusterStopped", message="the cluster is not running", values={"command": command})


def check(
    services: Sequence[LocalService], *, online: bool = False, is_gate: bool = False
) -> list[ServiceHealth]:
    """Make each service run its health checks, and return the results.

    Args:
        online: Whether it is a problem that the agent cannot reach the server.
        is_gate: Whether the agent must also start a pod.
    """
    with ThreadPoolExecutor() as pool:
        return list(pool.map(partial(_check, online=online, is_gate=is_gate), services))


def problems_of(results: Sequence[ServiceHealth]) -> list[Problem]:
    """Return the problems of all services, with the most specific one first."""
    found = [problem for each in results for problem in each.problems]
    return sorted(found, key=lambda problem: problem.reason in SYMPTOMS)


def start_failure(services: Sequence[LocalService], *, since: float) -> Problem | None:
    """Return the problem that keeps one of the services from starting, or None if none is known.

    Exits before `since`, a time on the monotonic clock, are ignored because their cause may be fixed.
    """
    for service in services:
        last = service.files.last_exit()
        if last and last.time >= since and (last.is_refusal or last.count >= CRASH_LOOP_EXITS):
            return last.problem.with_values(log_command=service.log_command)
    return None


def _check(service: LocalService, *, online: bool, is_gate: bool) -> ServiceHealth:
    name = service.files.service
    try:
        response = service.files.query(run_checks=True, online=online, is_gate=is_gate)
        fallback = Problem(reason=NOT_STARTED, message=f"The {name} has not started.")
    except TimeoutError:
        response = None
        message = f"The {name} is running but does not respond. Its disk may be hanging."
        fallback = Problem(reason=NOT_RESPONDING, message=message)
    problems = response.problems if response else ()
    is_serving = response is not None and response.is_started
    if not is_serving:
        last = service.files.last_exit()
        if last and last.problem not in problems:
            problems = (last.problem, *problems)
        problems = problems or (fallback,)
    return ServiceHealth(
        service=name,
        name=response.name if response else "",
        is_serving=is_serving,
        problems=tuple(each.with_values(log_command=service.log_command) for each in problems),
    )
