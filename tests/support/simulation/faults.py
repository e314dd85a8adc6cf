"""The faults. Each function returns when its fault has ended."""

import asyncio
import time
from contextlib import ExitStack, contextmanager

from edgekube.api.edge.budgets import METERED_HOURS
from tests.support.simulation import disks
from tests.support.simulation.scenario import StepKinds, require

FAULTS = StepKinds()
WRITE_BACK_SECONDS = 10
"""A power cut loses the unsynced writes of this period."""
LONG_SECONDS = 420
CLOCK_OFFSETS = (-3 * 365 * 86400, -3600, -90, 90, 3600, 30 * 86400)


@contextmanager
def on_nodes(world, names, fault):
    """Give nodes a fault during a block."""
    title = f"{fault} on {','.join(sorted(names))}"
    world.record(f"FAULT {title}")
    with ExitStack() as stack:
        for name in names:
            stack.enter_context(world.nodes[name].fault(fault))
        yield
    world.record(f"END   {title}")


def time_of_day(minutes_from_now):
    return time.strftime("%H:%M", time.gmtime(time.time() + 60 * minutes_from_now))


@FAULTS.add(weight=3)
async def power_cut(world, step):
    await cut_power(world, step.node, step.seconds)


@FAULTS.add(weight=3)
async def shops_off_at_night(world, step):
    await asyncio.gather(*(cut_power(world, name, step.seconds) for name in step.nodes))


@FAULTS.add(weight=3)
async def boot_alone(world, step):
    """Cut the power of a site whose router needs longer to boot than its node."""
    await cut_power(world, step.node, 5)
    with on_nodes(world, [step.node], "link"):
        await asyncio.sleep(45 + step.seconds)


async def cut_power(world, name, seconds, *, while_off=lambda: None):
    node = world.nodes[name]
    world.page_cache.write_back(node.folder)
    await asyncio.sleep(WRITE_BACK_SECONDS)
    if node.faults["power"] or node.faults["agent"]:
        return
    world.record(f"FAULT power on {name}")
    contents = world.page_cache.durable_contents(node.folder)
    await node.power_off()
    disks.revert(node.folder, contents)
    while_off()
    await asyncio.sleep(seconds)
    while node.is_unplugged or (node.waits_for_server and not world.server.is_up):
        await asyncio.sleep(1)
    node.waits_for_server = False
    world.record(f"END   power on {name}")
    node.power_on()


@FAULTS.add(weight=1)
async def agent_restart(world, step):
    node = world.nodes[step.node]
    require(not node.faults["power"] and not node.faults["agent"])
    with on_nodes(world, [node.name], "agent"):
        await node.stop()
        await asyncio.sleep(3)
        if not node.is_removed:
            node.start()


@FAULTS.add(weight=3)
async def node_link(world, step):
    with on_nodes(world, [step.node], "link"):
        await asyncio.sleep(step.seconds)


@FAULTS.add(weight=1)
async def long_absence(world, step):
    """Switch a node off for longer than a whole rollout takes."""
    await cut_power(world, step.node, LONG_SECONDS + step.seconds)


@FAULTS.add(weight=2)
async def flapping_link(world, step):
    """Interrupt connections briefly and regularly, as a mobile network or a NAT router can."""
    # The hub treats the node as offline with the short period, but not with the long one.
    period = 25 if step.seconds < 60 else 110
    for _ in range(7):
        with on_nodes(world, step.nodes, "flap"):
            await asyncio.sleep(3)
        await asyncio.sleep(period - 3)


@FAULTS.add(weight=4)
async def server_link(world, step):
    with on_nodes(world, world.nodes, "server-link"):
        await asyncio.sleep(step.seconds)


@FAULTS.add(weight=1)
async def registry_outage(world, step):
    with on_nodes(world, world.nodes, "registry"):
        await asyncio.sleep(step.seconds)


@FAULTS.add(weight=2)
async def server_restart(world, step):
    await stop_server(world, step.seconds / 5)


async def stop_server(world, seconds):
    async with world.server.lock:
        with on_nodes(world, world.nodes, "server"):
            await world.server.halt()
            await asyncio.sleep(seconds)
            await world.server.boot_from(world.server.store)


@FAULTS.add(weight=2)
async def low_disk(world, step):
    """Fill disks so far that the image garbage collector deletes images."""
    with on_nodes(world, step.nodes, "low-disk"):
        await asyncio.sleep(120 + step.seconds)


@FAULTS.add(weight=1)
async def full_disk(world, step):
    """Fill a disk so far that the agent deletes images and evicts pods. Writes still succeed."""
    with on_nodes(world, [step.node], "full-disk"):
        for _ in range(step.seconds):
            world.expect_moves()
            await asyncio.sleep(1)


@FAULTS.add(weight=2)
async def metered_hours(world, step):
    minutes = 2 + step.seconds // 60
    async with world.server.lock:
        for node in (world.nodes[name] for name in step.nodes):
            if not node.is_removed:
                await node.annotate({METERED_HOURS: f"11:00-{time_of_day(minutes)}"})
    with on_nodes(world, step.nodes, "metered"):
        await asyncio.sleep(minutes * 60)


@FAULTS.add(weight=2)
async def wrong_clock(world, step):
    node = world.nodes[step.node]
    offset = CLOCK_OFFSETS[int(step.at) % len(CLOCK_OFFSETS)]
    with on_nodes(world, [node.name], "clock"):
        world.record(f"{node.name}: the clock jumps by {offset} s")
        node.clock_offset += offset
        await asyncio.sleep(step.seconds)
        node.clock_offset -= offset
