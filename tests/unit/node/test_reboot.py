"""Test the Node annotation that requests a reboot."""

import asyncio

from edgekube.api.types import core_v1, meta_v1
from edgekube.control.object_cache import ObjectCache
from edgekube.lib.aio import cancel_and_wait
from edgekube.node.reboot import reboot_command, reboot_on_request


def node(name, boot):
    return core_v1.Node(metadata=meta_v1.ObjectMeta(name=name, annotations={"edgekube.io/reboot": boot}))


async def test_reboot_annotation_takes_effect_only_on_its_own_node_and_for_the_current_boot_id():
    nodes = ObjectCache([node("pi", "earlier"), node("other", "now")])
    messages = asyncio.Queue()
    task = asyncio.create_task(
        reboot_on_request(
            nodes,
            "pi",
            boot_id="now",
            command=("sh", "-c", "echo inhibited >&2; exit 1"),
            record_event=lambda _reason, message, warning: messages.put_nowait(message),
        )
    )
    await asyncio.sleep(0)
    assert messages.empty()
    nodes.set(node("pi", "now"))
    assert (await messages.get()).startswith(
        "Rebooting"
    ) and await messages.get() == "Cannot reboot: inhibited"
    await cancel_and_wait(task)


def test_agent_has_no_reboot_command_when_it_is_not_a_system_service():
    assert not reboot_command()
