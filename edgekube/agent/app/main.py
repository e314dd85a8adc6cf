"""Start and stop `edgekube agent`, the process that makes a machine a node.

The agent joins the cluster once over HTTPS. After that, it communicates with the control plane only through
an MQTT broker.
"""

import asyncio
import contextlib
import logging
import os
import signal
from dataclasses import replace
from functools import partial
from pathlib import Path

from edgekube.agent.app.assembly import build_agent, health_checks
from edgekube.agent.app.components import Agent
from edgekube.agent.app.host_checks import check_host, keep_checking
from edgekube.agent.joining.credential_repair import repair_credentials, report_repairs
from edgekube.agent.joining.enroll_process import (
    ensure_member,
    leave_if_copied,
    leave_if_replaced,
)
from edgekube.agent.kubelet.shutdown import MARKER, is_machine_shutting_down
from edgekube.config.membership import Membership, forget_command
from edgekube.config.options import AgentOptions
from edgekube.config.paths import AgentPaths, create_private_directories
from edgekube.config.websocket import FORWARDED_API_URL, is_websocket_url
from edgekube.host.board.checks.network import has_default_route
from edgekube.host.board.system_files import SystemFiles
from edgekube.host.network.nftables.ruleset_events import RulesetMonitor
from edgekube.host.service.health_socket import HealthFiles, HealthPublisher
from edgekube.host.service.service_notify import ServiceNotifier
from edgekube.lib.aio import race
from edgekube.lib.filesystem import wide_stat
from edgekube.lib.problems import Problems
from edgekube.lib.process import open_files, single_heap
from edgekube.lib.supervisor import Component, supervise
from edgekube.protocol import mqtt

log = logging.getLogger(__name__)

FINAL_REPORT_POLLS = 50
"""The number of 0.1-second polls for which a shutdown waits until the hub confirms the final reports."""
ALERT = "CERTIFICATE_REVOKED"


class RemovalNotice(logging.Filter):
    """A log filter that replaces the MQTT client's revoked-certificate error with an explanation.

    Otherwise, the only sign would be the MQTT broker's TLS alert about a revoked certificate.
    """

    def __init__(self, membership: Path) -> None:
        super().__init__()
        self._text = (
            "the MQTT broker refuses this board because its Node object was deleted or now "
            f"belongs to another board. To join again, run `{forget_command(membership)}` and "
            "restart the agent"
        )

    def filter(self, record: logging.LogRecord) -> bool:
        """Replace the text of a log record about a revoked certificate with an explanation.

        Always return True, so that no log record is dropped.
        """
        if ALERT in record.getMessage():
            record.msg = self._text
            record.args = ()
            record.levelno = logging.ERROR
            record.levelname = "ERROR"
        return True


def run(options: AgentOptions) -> int:
    """Join the cluster if necessary, run the agent until SIGTERM or SIGINT, and return the exit code."""
    problems = Problems()
    publisher = HealthPublisher(HealthFiles("agent", options.data_dir), problems)
    with publisher.publishing():
        return _run(options, problems, publisher)


def _run(options: AgentOptions, problems: Problems, publisher: HealthPublisher) -> int:
    paths = AgentPaths(options.data_dir)
    # A pod's files must be readable by any user in its containers. The private parent directory protects them
    # from other users of the machine.
    os.umask(0o022)
    wide_stat.install()
    create_private_directories(options.data_dir, options.run_dir)
    notifier = ServiceNotifier.from_environment()
    report_repairs(repair_credentials(paths), problems)
    leave_if_replaced(options, paths)
    with notifier.waiting("waiting to join a cluster"), contextlib.ExitStack() as stack:
        if is_websocket_url(options.server):
            from edgekube.agent.app.websocket_forwarder import forwarding_for_join  # noqa: PLC0415 - few nodes need it

            options = replace(options, server=FORWARDED_API_URL, websocket_url=options.server)
            stack.enter_context(
                forwarding_for_join(options.websocket_url, problems, certificate=paths.api_certificate)
            )
        member = ensure_member(options, paths)
    mqtt.log.addFilter(RemovalNotice(paths.membership))
    _set_oom_score_adj(options.node.oom_score_adj)
    open_files.raise_limit()
    single_heap.share_between_threads()
    asyncio.run(publisher.monitor(_run_until_signal(options, member, notifier=notifier, problems=problems)))
    leave_if_copied(options, paths)
    leave_if_replaced(options, paths)
    return 0


def _set_oom_score_adj(score: int) -> None:
    """Set oom_score_adj so that the kernel kills pods before the agent (see proc(5))."""
    try:
        Path("/proc/self/oom_score_adj").write_text(str(score))
    except OSError as error:
        log.info("oom_score_adj %d: %s", score, error.strerror)


async def _run_until_signal(
    options: AgentOptions, member: Membership, *, notifier: ServiceNotifier, problems: Problems
) -> None:
    loop = asyncio.get_running_loop()
    stop_requested = asyncio.Event()
    started = asyncio.Event()

    async def serve() -> None:
        agent = await build_agent(options, member, problems=problems, started=started, stop=task.cancel)
        async with RulesetMonitor(agent.rules_changed):
            problems.mark_started(member.node_name, *health_checks(agent))
            check = partial(check_host, options.data_dir.resolve())
            is_routed = partial(has_default_route, SystemFiles(Path("/")))
            host = Component("host-checks", partial(keep_checking, problems, check, is_routed=is_routed))
            components = (*_websocket_components(agent), *agent.components(), host)
            await race(supervise(*components), _wait_for_shutdown(agent, stop_requested))

    task = asyncio.create_task(serve(), name="agent")

    def stop() -> None:
        if stop_requested.is_set():
            task.cancel()  # A second SIGTERM stops immediately.
        stop_requested.set()
        notifier.stopping(options.node.shutdown_grace or options.node.shutdown_timeout)

    loop.add_signal_handler(signal.SIGTERM, stop)
    loop.add_signal_handler(signal.SIGINT, task.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await notifier.watch(task, started.is_set)


def _websocket_components(agent: Agent) -> tuple[Component, ...]:
    if not agent.options.websocket_url:
        return ()
    from edgekube.agent.app.websocket_forwarder import keep_forwarding  # noqa: PLC0415 - few nodes need it

    forward = partial(
        keep_forwarding,
        agent.options.websocket_url,
        certificate=AgentPaths(agent.options.data_dir).api_certificate,
        address_for_pods=agent.member.facts.cluster_dns,
        is_connected=lambda: agent.link.connected,
    )
    return (Component("websocket", forward),)


async def _wait_for_shutdown(agent: Agent, stop_requested: asyncio.Event) -> None:
    """Return after a stop request. If the machine is shutting down, stop the pods first."""
    options = agent.options
    (options.run_dir / MARKER).unlink(missing_ok=True)  # Left over from an earlier shutdown.
    await stop_requested.wait()
    grace = options.node.shutdown_grace
    critical = options.node.shutdown_grace_critical
    if await is_machine_shutting_down(options.run_dir):
        if grace > 0:
            await agent.kubelet.shut_down(grace=grace, critical=critical)
        else:
            await agent.kubelet.suspend(grace=options.node.shutdown_timeout)
        for _ in range(FINAL_REPORT_POLLS):
            if not agent.link.unconfirmed:
                break
            await asyncio.sleep(0.1)
