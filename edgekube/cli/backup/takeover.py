"""Make this node the server of its cluster, from the snapshot that it holds.

The snapshot is deleted last, so the same command continues after a power cut or an error.
"""

import argparse
from collections.abc import Container
from pathlib import Path

from edgekube.api.edge.volume_inventories import unclaimed_data
from edgekube.api.helpers.conditions import has_condition
from edgekube.cli.commands import BY_NAME, build_parser
from edgekube.cli.confirmation import confirm
from edgekube.cli.machine import install
from edgekube.cli.node.stranded_volumes import StrandedVolume, plan_stranded, stranded_table
from edgekube.cli.parsing import UsageError
from edgekube.cli.progress import Progress
from edgekube.cli.terminal import warn
from edgekube.config.paths import AgentPaths
from edgekube.install import fixed_settings, settings
from edgekube.install.local import installation
from edgekube.install.settings import AGENT, BOTH, Settings
from edgekube.install.steps import ProvisionError
from edgekube.lib.clock import parse_time
from edgekube.lib.filesystem.files import sync_folder, write_atomic
from edgekube.server.health.volume_plan import plan_summary
from edgekube.server.snapshots import takeover
from edgekube.server.snapshots.archive import Origin
from edgekube.server.snapshots.restored_records import VolumeObjects
from edgekube.server.snapshots.succession import read_record

JOIN_SETTINGS = ("server", "token-file", "insecure-join")


def applies(data_dir: Path | None) -> bool:
    """Return whether this machine is only a node, or has not finished becoming the server."""
    if not installation.is_installed():
        return False
    try:
        installed = settings.in_effect()
    except (ProvisionError, PermissionError):
        return False  # Unreadable settings must not prevent an ordinary restore.
    agent = AgentPaths(installed.data_dir / AGENT)
    if data_dir not in {None, installed.data_dir, agent.local_server.root}:
        return False
    return installed.role == AGENT or (
        agent.server_snapshot.exists() and bool(read_record(agent.local_server).predecessors)
    )


def run(options: argparse.Namespace, key_file: Path | None) -> None:
    """Restore the snapshot, and install and start the server."""
    if options.before is not None:
        raise UsageError("--before does not apply on a node, which holds only the newest snapshot")
    installed = settings.in_effect()
    agent = AgentPaths(installed.data_dir / AGENT)
    with takeover.open_copy(agent, key_file) as (snapshot, origin):
        if takeover.is_restored(agent, origin):
            print("The snapshot is already restored, so only the installation remains.", flush=True)
        else:
            with Progress("Checking that no server is running"):
                takeover.require_no_server(agent, origin)
            leaving = {origin.node, *options.remove_node}
            if stranded := _stranded(takeover.volume_objects(snapshot), leaving, now=parse_time(origin.time)):
                print(stranded_table(stranded), flush=True)
            confirm(options, _warning(origin))
            with Progress("Restoring the snapshot"):
                takeover.restore_copy(
                    agent,
                    snapshot,
                    origin=origin,
                    removed=options.remove_node,
                    keep_tokens=options.keep_tokens,
                )
            print(f"restored the snapshot from {origin.time}", flush=True)
    _install_server(installed, origin)
    agent.server_snapshot.unlink()
    sync_folder(agent.root)
    if origin.omitted_settings:
        warn(f"these settings of the old server were not copied: {', '.join(origin.omitted_settings)}")
    print("This machine is now the server. Put its address into the kubeconfig of each user.")


def _stranded(saved: VolumeObjects, leaving: Container[str], *, now: float) -> list[StrandedVolume]:
    """Return the volumes that `edgekube node remove` would have listed at the time of the snapshot."""
    labels = {key.name: node.metadata.labels for key, node in saved.nodes.items()}
    online = {key.name: has_condition(node.status.conditions, "Ready") for key, node in saved.nodes.items()}
    persistent = list(saved.persistent.values())
    summaries = (plan_summary(each, online, now=now) for each in saved.volumes.values())
    return plan_stranded(
        persistent,
        list(filter(None, summaries)),
        leaving={name: labels[name] for name in labels if name in leaving},
        unclaimed=unclaimed_data(saved.inventories.values(), saved.volumes.values(), persistent=persistent),
        local=saved.volumes.values(),
    )


def _warning(origin: Origin) -> str:
    lines = [f"This machine will become the server. Changes to the cluster after {origin.time} will be lost."]
    if origin.node:
        lines.append(
            f"The node {origin.node} will be removed. Its volumes will lose the changes since their last "
            "standby copy. A volume without a copy needs a backup.\nThe new server cannot list the data on "
            "that board, including set-aside data. Keep its disk until you have checked your apps."
        )
    lines.append(
        "The snapshot contains no pushed images. Unless they are at a backup destination, push them again.\n"
        "The old server must stay disconnected from power. If it starts and cannot reach this machine at its "
        "present address, the apps run twice, and their changes there are not merged."
    )
    return "\n".join(lines)


def _install_server(installed: Settings, origin: Origin) -> None:
    base = Settings(BOTH, {**installed.values, **origin.settings})
    # Otherwise, a power cut during the installation could leave a server that has the default CIDRs.
    write_atomic(fixed_settings.FILE, fixed_settings.encode(base.values), mode=0o644)
    options = build_parser(BY_NAME["install"]).parse(["--wait=5m"])
    install.apply_settings(base, dict.fromkeys(JOIN_SETTINGS), options)
