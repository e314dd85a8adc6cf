"""Test the Node annotation that requests a reboot."""

import asyncio

from edgekube.agent.kubelet.reboot import Rebooter, reboot_command
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.aio import cancel_and_wait


def node(name, boot, *, time=""):
    annotations = {"edgekube.io/reboot": boot} | ({"edgekube.io/reboot-request-time": time} if time else {})
    return core_v1.Node(metadata=meta_v1.ObjectMeta(name=name, annotations=annotations))


async def test_failed_reboot_is_repeated_for_a_new_request_but_not_after_an_agent_restart(tmp_path):
    reasons = asyncio.Queue()

    def start_agent(nodes):
        return asyncio.create_task(
            Rebooter(
                nodes,
                "pi",
                boot_id="now",
                command=(),
                failure_file=tmp_path / "failed",
                record_event=lambda reason, _message, warning: reasons.put_nowait(reason),
                report_failure=lambda _value: None,
            ).run()
        )

    nodes = ObjectCache([node("pi", "now", time="1")])
    task = start_agent(nodes)
    assert await asyncio.wait_for(reasons.get(), 5) == "RebootFailed"
    nodes.set(node("pi", "now", time="2"))
    assert await asyncio.wait_for(reasons.get(), 5) == "RebootFailed"
    await cancel_and_wait(task)

    task = start_agent(ObjectCache(list(nodes)))
    await asyncio.sleep(0.2)
    assert reasons.empty()
    await cancel_and_wait(task)

    task = start_agent(ObjectCache([node("pi", "now", time="3")]))
    assert await asyncio.wait_for(reasons.get(), 5) == "RebootFailed"
    await cancel_and_wait(task)


def test_agent_has_no_reboot_command_when_it_is_not_a_system_service():
    assert not reboot_command()
