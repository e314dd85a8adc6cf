"""Tests that a restarted agent does not take the answers to its predecessor for its own."""

import asyncio

from edgekube.agent.link.requests import Requests
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.protocol.sequence import decode_body
from edgekube.protocol.wire import MessageKind, Reply, Written
from edgekube.server.hub.uplink.pod_reports import PodReportWriter
from tests.support.waiting import until


async def test_slow_write_confirms_nothing_to_the_next_agent_process(cluster, monkeypatch):
    pod = await cluster.pod("a")
    started = asyncio.Event()
    may_finish = asyncio.Event()

    async def slow_write(*_arguments):
        started.set()
        await may_finish.wait()

    def sent(kind):
        return [envelope for _, each, envelope in cluster.messages if each is kind]

    monkeypatch.setattr(PodReportWriter, "_write", slow_write)
    status = core_v1.PodStatus(phase="Running")
    async with cluster.hub_running():
        async with cluster.node_running() as link:
            await until(lambda: cluster.settled("n1"))
            # This request makes the two processes use different sequence numbers for their reports.
            await link.requests.server_time()
            link.reporter.pod_status(Key("default", "a"), pod.metadata.uid, status)
            await started.wait()
        async with cluster.node_running() as link:
            await until(lambda: len({each.epoch for each in sent(MessageKind.ACK)}) == 2)
            cluster.messages.clear()
            may_finish.set()
            link.reporter.pod_status(Key("default", "a"), pod.metadata.uid, status)
            await until(lambda: link.unconfirmed == 0)
    confirmed = [seq for each in sent(MessageKind.WRITTEN) for seq in decode_body(each, Written).seqs]
    assert confirmed == [each.seq for each in sent(MessageKind.POD_STATUS)]
    assert len(confirmed) == 1


async def test_late_reply_to_the_previous_agent_process_does_not_answer_a_new_request():
    sent = []
    processes = [Requests(sent.append), Requests(sent.append)]
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(each.request("token", b"")) for each in processes]
        await until(lambda: len(sent) == 2)
        for request, token in zip(sent, (b"token of one pod", b"token of another pod"), strict=True):
            for each in processes:
                each.answer(Reply(request.id, "", token))
    assert [task.result() for task in tasks] == [b"token of one pod", b"token of another pod"]
