"""Test CronJobs, Service endpoints and delayed reporting on an offline node."""

import asyncio
import json

import pytest

from edgekube.agent.app.local_api.server import ReadMostlyAuthorizer
from edgekube.agent.link.event_journal import MAX_BYTES, EventJournal
from edgekube.agent.link.outbox import Outbox
from edgekube.api.edge.budgets import DATA_BUDGET
from edgekube.api.errors import Forbidden
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.batch_v1 import JOBS
from edgekube.api.kinds.networking_v1 import NETWORK_POLICIES
from edgekube.api.resource import Key
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.apiserver.base.user import User
from edgekube.protocol.wire import EventReport, MessageKind
from tests.support.simulated_cluster import until
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]

pytestmark = pytest.mark.looptime


def minutes(board):
    return [int(name.split("-")[1]) for name in board.starts]


async def test_cron_job_runs_once_per_schedule_while_its_node_disconnects_reboots_and_reconnects(cluster):
    barn = await cluster.add_board("barn")
    await cluster.create(core.SECRETS, "key", stringData={"a": "b"})
    token = {"name": "token", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}}
    await cluster.cron_job("feed", "barn", volumes=[{"name": "key", "secret": {"secretName": "key"}}, token])
    await cluster.create(NETWORK_POLICIES, "closed", spec={"podSelector": {}})
    await until(lambda: barn.starts)
    await asyncio.sleep(10)
    assert len(barn.link.cache.policies) == 1, "without the NetworkPolicy, the pod would run unprotected"
    # The outage is not detected at first, so the server creates a Job that never reaches the node.
    cluster.broker.drops = lambda message: "/barn/" in message.topic
    await until(lambda: len(barn.starts) == 2, seconds=100)
    cluster.broker.drops = lambda _message: False
    barn.cut_off()
    await asyncio.sleep(10)
    await barn.reboot()
    await until(lambda: len(barn.starts) == 4, seconds=130)
    barn.reconnect()
    await until(lambda: len(barn.starts) == 5, seconds=70)
    await asyncio.sleep(10)
    first = minutes(barn)[0]
    assert minutes(barn) == list(range(first, first + 5))
    jobs = {int(job.metadata.name[5:]) - first: job.status.succeeded for job in cluster.informers.of(JOBS)}
    assert jobs == {1: 1, 3: 1, 4: 1}
    assert sum(each.count for each in await cluster.events("OfflineRun")) >= 2


async def test_cron_job_on_an_offline_node_respects_its_retry_limit_and_pod_security_admission(cluster):
    barn = await cluster.add_board("barn")
    baseline = {"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "baseline"}}}
    await cluster.client.patch(core.NAMESPACES, Key("", "default"), baseline)
    await cluster.cron_job("root", "barn", hostPID=True)
    await cluster.cron_job("fails", "barn", "1 0 * * *", image="fake/exit:1")
    await asyncio.sleep(10)
    barn.cut_off()
    barn.starts.clear()
    await asyncio.sleep(100)
    assert [(name[:5], name[-2:]) for name in barn.starts] == [("fails", "-0"), ("fails", "-1")]


async def test_offline_node_updates_service_endpoints_from_local_pod_readiness(cluster):
    barn = await cluster.add_board("barn")
    await cluster.create(core.SERVICES, "web", spec={"selector": {"app": "web"}, "ports": [{"port": 80}]})
    await cluster.deploy("web")

    def readiness():
        return [
            e.conditions.ready
            for each in barn.link.cache.endpoint_slices
            for e in each.endpoints
            if e.node_name
        ]

    await until(lambda: readiness() == [True])
    barn.cut_off()
    (worker,) = barn.kubelet.workers.values()
    worker.suspend(1, holder="test")
    await until(lambda: readiness() == [False])
    worker.resume("test")
    await until(lambda: readiness() == [True])


async def test_reconnected_node_sends_buffered_events_and_metrics_and_reports_records_lost_in_a_crash(
    cluster,
):
    barn = await cluster.add_board("barn")
    await asyncio.sleep(160)
    barn.cut_off()
    barn.hardware.set_stats(temperature=71.0)
    await asyncio.sleep(20)
    barn.kubelet.events.node_event("Frost", "The water is frozen")
    await asyncio.sleep(125)
    await barn.reboot()
    assert json.loads(cluster.history.encode("barn"))["series"]["temperatureCelsius"][0] is None
    barn.reconnect()
    await until(lambda: not (barn.folder / "backlog").exists())
    assert json.loads(cluster.history.encode("barn"))["series"]["temperatureCelsius"][0] == 71
    assert [len(await cluster.events(reason)) for reason in ("Frost", "RecordsLost")] == [1, 1]


async def test_node_over_its_daily_data_limit_still_reports_that_events_were_lost_in_a_crash(cluster):
    barn = await cluster.add_board("barn")
    await barn.annotate({DATA_BUDGET: "1M"})
    barn.hardware.set_stats(link_bytes={"wwan0": 1_200_000}, uplinks=("wwan0",))
    await until(lambda: barn.condition("OverBudget")[0] == "True")
    barn.cut_off()
    await until(lambda: not barn.link.in_sync)
    barn.kubelet.events.node_event("Frost", "The water is frozen")
    await until((barn.folder / "backlog").exists)
    barn.kubelet.events.node_event("Thaw", "The water runs")
    await asyncio.sleep(40)
    await barn.reboot()
    barn.reconnect()
    await until(lambda: not (barn.folder / "backlog").exists())
    await until(lambda: not barn.link.events.unconfirmed())
    assert [len(await cluster.events(reason)) for reason in ("Thaw", "RecordsLost")] == [0, 1]


def test_forbidden_request_to_the_api_on_a_node_gets_an_error_that_suggests_using_a_server():
    authorizer = AuthorizerChain([ReadMostlyAuthorizer()])
    root = User("root", ())
    authorizer.require(root, AccessRequest(verb="list", plural="pods"))
    with pytest.raises(Forbidden, match="Use a server"):
        authorizer.require(root, AccessRequest(verb="list", group="batch", plural="cronjobs"))


async def test_offline_event_buffer_is_bounded_reports_dropped_events_and_is_sent_after_statuses():
    outbox = Outbox()
    journal = EventJournal(outbox, "barn")
    for number in range(300):
        journal.add(
            EventReport(
                "v1/nodes", "", "barn", "barn", "", "Normal", "R", "x" * 5000, 1, str(number), str(number)
            )
        )
    outbox.put("pod", MessageKind.POD_STATUS, b"")
    gap, *kept = journal.unconfirmed()
    assert MAX_BYTES / 2 < sum(len(each.message) for each in kept) <= MAX_BYTES
    assert (gap.reason, gap.count, gap.first, gap.last) == (
        "EventsDropped",
        300 - len(kept),
        "0",
        str(299 - len(kept)),
    )
    assert (outbox.due(0)[0], len(outbox)) == ("pod", len(kept) + 2)
