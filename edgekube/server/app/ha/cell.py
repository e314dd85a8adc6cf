"""Let servers other than the elected leader serve nodes. The `--cells` flag enables this.

Each such server runs its own hub, which is the component that communicates with agents over MQTT. The server
and the nodes that are connected to its MQTT broker are called a cell. The hub serves those nodes and reports
their state to the leader. Only the leader's `--cells` setting has an effect.
"""

import asyncio
import logging
from contextlib import suppress
from dataclasses import replace
from functools import partial

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.peers import PeerConnection, PeerMethods
from edgekube.client.control.informer import Informers
from edgekube.lib.aio import race
from edgekube.protocol.mqtt import open_transport
from edgekube.protocol.tunnel_messages import TUNNEL_REQUEST
from edgekube.protocol.wire import HISTORY_REQUEST, POD_LEASE_REQUEST, Reply, Request
from edgekube.server.app.config import downward_transport, hub_transport
from edgekube.server.app.control_plane import ControlPlane
from edgekube.server.app.leader import build_hub
from edgekube.server.hub.hub import Hub
from edgekube.server.hub.sessions.cells import REPORT_SECONDS, CellAnswer, CellReport

log = logging.getLogger(__name__)

FORWARDED_SUBJECTS = (HISTORY_REQUEST, POD_LEASE_REQUEST, TUNNEL_REQUEST)
"""The node requests that need cluster-wide state, so a cell forwards them to the leader."""


class Cell:
    """Lets servers other than the elected leader communicate with agents (`--cells`).

    Each such server handles the nodes that are connected to its own MQTT broker, and reports their state to
    the leader. The leader receives these reports through the RPC methods in `methods`. The other servers call
    `run`.
    """

    def __init__(self, plane: ControlPlane, name: str) -> None:
        self._plane = plane
        self._name = name
        self.methods: PeerMethods = {
            "has-cells": (None, lambda _peer, _nothing: asyncio.sleep(0, plane.options.cells)),
            "cell-report": (CellReport, self._handle_report),
            "cell-request": (
                tuple[str, Request],
                lambda _peer, request: self._leading_hub().requests.handle(*request),
            ),
        }

    async def run(self, leader: PeerConnection) -> None:
        """Communicate with the agents on this server's MQTT broker in place of the elected leader.

        This runs until canceled, and has an effect only if the leader was started with `--cells`. New
        informers are created for each run, so that nodes never receive outdated objects.
        """
        has_cells = False
        plane = self._plane
        with suppress(StoreUnavailable):  # The leader may have stopped.
            has_cells = await leader.call("has-cells", None, returns=bool)
        if not has_cells:
            await asyncio.Event().wait()
        upward = open_transport(replace(hub_transport(plane.options, plane.paths), will=None))
        downward = open_transport(downward_transport(plane.options, plane.paths))
        informers = Informers(plane.manager)
        hub = build_hub(
            plane.options,
            plane.secret,
            api=plane.api,
            informers=informers,
            transport=upward,
            downward=downward,
        )
        for subject in FORWARDED_SUBJECTS:
            hub.requests.register(subject, partial(_forward, leader, subject))
        log.info(
            "this server is not the leader, but now handles the agents of some nodes because --cells is set"
        )
        await race(self._report(hub, leader), informers.run(), hub.run(), upward.run(), downward.run())

    async def _report(self, hub: Hub, leader: PeerConnection) -> None:
        """Periodically report this server's nodes to the elected leader server.

        The report has the connection state and metrics of each node that uses this server's MQTT broker.
        """
        fresh: dict[str, bytes] = {}
        hub.summaries.subscribe(fresh.__setitem__)
        while True:
            await asyncio.sleep(REPORT_SECONDS)
            known = frozenset(node for node, _session in hub.sessions)
            connected = frozenset(filter(hub.sessions.is_connected, known))
            report = CellReport(self._name, connected, known - connected, dict(fresh))
            fresh.clear()
            try:
                answer = await leader.call("cell-report", report, returns=CellAnswer)
            except StoreUnavailable:
                fresh.update(report.summaries | fresh)
                continue
            for node, kind in answer.notices:
                hub.messenger.notify(node, (kind, ()))
            hub.sessions.elsewhere.update("", answer.elsewhere)

    async def _handle_report(self, _peer: PeerConnection, report: CellReport) -> CellAnswer:
        hub = self._leading_hub()
        for node, summary in report.summaries.items():
            hub.summaries.observe(node, summary)
        return hub.sessions.elsewhere.answer(report, hub.presence.is_connected)

    def _leading_hub(self) -> Hub:
        if self._plane.leader is None:
            raise StoreUnavailable(
                "cannot handle a request from another server: this server is not the leader of the "
                "control plane"
            )
        return self._plane.leader.hub


async def _forward(leader: PeerConnection, subject: str, node: str, body: bytes) -> bytes:
    reply = await leader.call("cell-request", (node, Request(0, subject, body)), returns=Reply)
    if reply.error:
        raise StoreUnavailable(reply.error)
    return reply.body
