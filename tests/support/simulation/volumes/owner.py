"""Simulates an owner who runs the commands that `edgekube status` prints for volumes."""

import argparse
import asyncio
import uuid

import msgspec

from edgekube.api.edge.local_volumes import VolumeRequest, placement_of, restored_siblings
from edgekube.api.edge.volume_inventories import holdings, unclaimed_data
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES, VOLUME_INVENTORIES
from edgekube.api.resource import Key, key_of
from edgekube.cli.node.stranded_volumes import plan_stranded
from edgekube.cli.volume.held_data import deletion_order
from edgekube.cli.volume.manage import missing_copy_warning
from tests.support.simulation.determinism import now
from tests.support.simulation.volumes.ledger import Decision

READ_SECONDS = 10
UNPLUGGED_SECONDS = 60
ACTIONS = {"move": "Move", "use-standby": "UseStandby", "start-empty": "StartEmpty", "restore": "Restore"}


async def follow_remedies(world):
    """Run each command that the list of problems has shown for as long as the owner's patience lasts."""
    shown_since = {}
    async with asyncio.TaskGroup() as group:
        while True:
            await asyncio.sleep(READ_SECONDS)
            problems = world.server.monitor.current.shown if world.server.is_up else ()
            commands = (_command_for(world, each) for each in problems)
            shown_since = {each: shown_since.get(each, now()) for each in commands}
            for command, since in shown_since.items():
                if now() - since >= world.scenario.patience_seconds:
                    shown_since[command] = now()
                    group.create_task(_run(world, command))


def _command_for(world, problem):
    """Return the command with which the owner follows a remedy, or "" if the owner waits."""
    if problem.reason != "DataUnconfirmed":
        return problem.command
    # This remedy requires that the unreachable node is turned off.
    if not all(map(_is_reachable_or_off, world.nodes.values())):
        return ""
    if problem.command:
        return problem.command
    claim = world.claims[problem.subject.name]
    has_backup = claim.volume and world.server.backups.newest(claim.volume)
    return f"edgekube {'backup restore' if has_backup else 'volume start-empty'} {claim.name}"


def _is_reachable_or_off(node):
    return node.is_reachable or node.faults["power"]


async def _run(world, command):
    match command.split():
        case ["kubectl", "taint", "node", name, taint] if taint.endswith("nodeshutdown:NoExecute"):
            await _take_out_of_service(world, world.nodes[name])
        case ["edgekube", "volume", "use-data", claim, "-n", _, "--node", node]:
            await _decide(world, _use_data, claim=claim, node=node)
        case ["edgekube", "backup", "remove", "--prune", volume, "--only", "unclaimed", "--node", node]:
            for each in holdings(world.server.informers.of(VOLUME_INVENTORIES)):
                if (each.node, each.data.volume) == (node, volume):
                    await _delete_data(world, world.claims[each.data.claim.name], each)
        case ["edgekube", "volume" | "backup", name, *arguments] if name in ACTIONS:
            options = _parse(arguments)
            world.counts["command", name] += 1
            await request(
                world,
                world.claims[options.claim],
                action=ACTIONS[name],
                node=options.to,
                backup=options.backup,
                discard_standby=options.discard_standby,
            )


async def _decide(world, decide, *, claim, node):
    held = holdings(world.server.informers.of(VOLUME_INVENTORIES))
    if found := [each for each in held if (each.node, each.data.claim.name) == (node, claim)]:
        await decide(world, world.claims[claim], max(found, key=lambda each: each.data.is_forgotten))


async def _use_data(world, claim, holding):
    # The prompt of the command requires that an offline node stays off until it can reach the server.
    for node in world.nodes.values():
        node.waits_for_server |= bool(node.faults["power"])
    if claim.volume and claim.volume.metadata.name == holding.data.volume:
        await request(world, claim, action="UseData", node=holding.node)
    elif claim.volume:
        # The app has continued with another volume, which this owner keeps.
        await _delete_data(world, claim, holding)
    elif all(_is_reachable_or_off(world.nodes[name]) for name in holding.data.peers):
        # The prompt of the command requires that the other nodes with this data are online or turned off.
        async with world.owner(f"selects the data of {claim.name} on {holding.node}"):
            claim.decisions.append(Decision(action="UseData", at=now(), ended_at=now()))
            patch = {"spec": {"selected": [*_selected(world, holding.node), holding.data.path]}}
            await world.server.client.patch(VOLUME_INVENTORIES, Key("", holding.node), patch)


def _selected(world, node):
    return world.server.informers.of(VOLUME_INVENTORIES).get(Key("", node)).spec.selected


async def _delete_data(world, claim, holding):
    order = deletion_order([holding])
    async with world.owner(f"deletes the unclaimed data of {claim.name} on {holding.node}"):
        claim.kept &= claim.rows
        if holding.data.is_unreadable and not claim.volume:
            claim.decisions.append(Decision(action="StartEmpty", at=now(), ended_at=now(), rows=frozenset()))
        volume = world.server.informers.of(LOCAL_VOLUMES).get(key_of(order))
        if volume is None:
            await world.server.client.create(LOCAL_VOLUMES, order)
        elif not (volume.spec.review or placement_of(volume, holding.node)):
            placements = msgspec.to_builtins(volume.spec.placements + order.spec.placements)
            await world.server.client.patch(
                LOCAL_VOLUMES, key_of(order), {"spec": {"placements": placements}}
            )


def confirm_removal(world, node):
    """Give up the forgotten data that `edgekube node remove` lists in its prompt."""
    informers = world.server.informers
    unclaimed = unclaimed_data(informers.of(VOLUME_INVENTORIES), informers.of(LOCAL_VOLUMES), persistent=())
    listed = {each.name for each in plan_stranded((), (), leaving={node.name: {}}, unclaimed=unclaimed)}
    for claim in world.claims.values():
        if str(claim.key) in listed and not claim.volume:
            claim.decisions.append(Decision(action="StartEmpty", at=now(), ended_at=now(), rows=frozenset()))


def _parse(arguments):
    parser = argparse.ArgumentParser()
    parser.add_argument("claim")
    parser.add_argument("-n")
    parser.add_argument("--to", default="")
    parser.add_argument("--backup", default="")
    parser.add_argument("--discard-standby", action="store_true")
    return parser.parse_args(arguments)


async def _take_out_of_service(world, node):
    """Taint a node whose board seems dead. It stays unplugged until the owner has removed the taint."""
    if not node.faults["power"] or node.is_unplugged:
        return
    node.is_unplugged = True
    async with world.owner(f"unplugs {node.name} and taints it as out of service"):
        world.counts["command", "taint"] += 1
        world.expect_moves()
        node.restrictions["out-of-service"] = now()
        await world.configure_node(node)
    await asyncio.sleep(UNPLUGGED_SECONDS)
    async with world.owner(f"puts {node.name} into service again"):
        del node.restrictions["out-of-service"]
        await world.configure_node(node)
    node.is_unplugged = False


async def request(world, claim, *, action, together=(), **fields):
    """Request an action as the CLI does, and wait for its end. `together` has all volumes of the command."""
    decision = Decision(action=action, at=now(), rows=frozenset() if action == "StartEmpty" else None)
    async with world.server.lock:
        volume = claim.volume
        if volume is None or volume.spec.request:
            return
        if action == "Restore":
            backups = world.server.backups
            volumes = together or [volume]
            if fields.get("backup"):
                selected = {volume.metadata.name: fields["backup"]}
            else:
                selected, decision.was_warned = await backups.select(volumes)
            if not (backup := selected.get(volume.metadata.name)):
                return
            fields["backup"] = backup
            pairs = [
                (each, selected[each.metadata.name]) for each in volumes if each.metadata.name in selected
            ]
            fields["siblings"] = restored_siblings(volume, pairs)
            decision.rows = backups.rows(volume.metadata.name, backup)
        if action == "UseStandby":
            app = next(each for each in world.apps.values() if claim in each.ledger.claims)
            summaries = [each.summary for each in app.ledger.claims if each.summary]
            decision.was_warned = bool(missing_copy_warning(volume, summaries))
        sent = VolumeRequest(action=action, **{"id": str(uuid.uuid4()), **fields})
        world.record(f"OWNER requests {action} for {claim.name} {sent.node}")
        if action == "UseData" and (held := claim.stored_on(world.nodes[sent.node])):
            decision.selected = frozenset.intersection(*held.values())
        if action != "Move":
            claim.decisions.append(decision)
        patch = {"spec": {"request": msgspec.to_builtins(sent)}}
        await world.server.client.patch(LOCAL_VOLUMES, key_of(volume), patch)
    while True:
        world.expect_moves()
        await asyncio.sleep(1)
        if world.server.is_up and not (claim.volume and claim.volume.spec.request == sent):
            break
    decision.ended_at = now()
    if (result := claim.volume and claim.volume.status.result) and result.id == sent.id:
        world.record(f"{claim.name}: {action} {result.state}: {result.message}")
        world.counts["request", f"{action} {result.state}"] += 1
        if result.state == "Failed":
            claim.decisions = [each for each in claim.decisions if each is not decision]
