"""`edgekube status`: what runs on this machine."""

import argparse
import time

from edgekube.app.paths import ServerPaths
from edgekube.cli.cluster_flags import add_cluster, existing_cluster
from edgekube.cli.machine import need_root


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments of `status`: those of `up`, too."""
    add_cluster(parser)


def run(options: argparse.Namespace) -> int:
    """Print whether the cluster runs, and where its files are; the exit code is systemctl's."""
    from edgekube.app import sandbox, supervisor  # noqa: PLC0415

    need_root("status")
    wanted = existing_cluster(options)
    running = sandbox.find(wanted.run_dir, wanted.name) is not None
    logs = wanted.data_dir / "logs"
    crashes = supervisor.crashes_of(logs, time.monotonic()) if running else []
    status = ("restarting" if crashes else "running") if running else "stopped"
    rows = {
        "Cluster": wanted.name, "Status": "; ".join([status, *crashes]), "API server": f"https://127.0.0.1:{wanted.port}",
        "Data": wanted.data_dir, "Logs": logs, "Kubeconfig": ServerPaths(wanted.data_dir / "server").kubeconfig,
    }  # fmt: skip
    for name, value in rows.items():
        print(f"{name + ':':<12} {value}")
    return 0 if status == "running" else 3
