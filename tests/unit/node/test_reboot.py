"""The annotation that reboots a board."""

import asyncio

from edgekube.api.types import core_v1, meta_v1
from edgekube.control.object_cache import ObjectCache
from edgekube.lib.aio import drop
from edgekube.node.reboot import reboot_command, reboot_on_request


def node(name, boot):
    return core_v1.Node(metadata=meta_v1.ObjectMeta(name=name, annotations={"edgekube.io/reboot": boot}))


async def test_only_a_request_for_this_boot_of_this_node_runs_the_command():
    nodes = ObjectCache([node("pi", "earlier"), node("other", "now")])
    told = asyncio.Queue()
    task = asyncio.create_task(
        reboot_on_request(
            nodes,
            "pi",
            boot_id="now",
            command=("sh", "-c", "echo inhibited >&2; exit 1"),
            tell=lambda _reason, message, warning: told.put_nowait(message),
        )
    )
    await asyncio.sleep(0)
    assert told.empty()
    nodes.set(node("pi", "now"))
    assert (await told.get()).startswith("Rebooting") and await told.get() == "Cannot reboot: inhibited"
    await drop(task)


def test_a_process_that_is_no_service_has_no_command():
    assert not reboot_command()
