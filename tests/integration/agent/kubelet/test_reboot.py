"""Tests that the reboot annotation of a Node runs the reboot command."""

import asyncio

from edgekube.agent.kubelet.reboot import Rebooter
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.aio import cancel_and_wait


def node(name, boot, *, time=""):
    annotations = {"edgekube.io/reboot": boot} | ({"edgekube.io/reboot-request-time": time} if time else {})
    return core_v1.Node(metadata=meta_v1.ObjectMeta(name=name, annotations=annotations))


async def test_reboot_annotation_takes_effect_only_on_its_own_node_and_for_the_current_boot_id(tmp_path):
    nodes = ObjectCache([node("pi", "earlier"), node("other", "now")])
    messages = asyncio.Queue()
    task = asyncio.create_task(
        Rebooter(
            nodes,
            "pi",
            boot_id="now",
            command=("sh", "-c", "echo inhibited >&2; exit 1"),
            failure_file=tmp_path / "failed",
            record_event=lambda _reason, message, warning: messages.put_nowait(message),
            report_failure=messages.put_nowait,
        ).run()
    )
    await asyncio.sleep(0)
    assert messages.empty()
    nodes.set(node("pi", "now", time="7"))
    assert (await messages.get()).startswith(
        "Rebooting"
    ) and await messages.get() == "Cannot reboot: inhibited"
    assert await messages.get() == "7 Cannot reboot: inhibited"
    await cancel_and_wait(task)
