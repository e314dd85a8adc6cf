"""`edgekube up` where systemd runs: the cluster in the default directory is installed, and comes back after a power cut."""

import socket
from dataclasses import replace
from typing import Any

from edgekube.cli.machine import service_flags
from edgekube.cli.machine.host import own_address
from edgekube.cli.parsing import Parser, UsageError
from edgekube.config import saved_options
from edgekube.config.options import UpOptions, family_flags
from edgekube.machine import installation, preflight, sandbox, up
from edgekube.provision import settings, systemd
from edgekube.provision.install import plan_install
from edgekube.provision.settings import BOTH, SANDBOX, Settings


def is_managed(cluster: UpOptions) -> bool:
    """Tell whether a cluster is systemd's. Those in other directories are for trying things, and end with the boot."""
    if not systemd.is_booted() or cluster.data_dir != UpOptions().data_dir:
        return False
    return installation.is_installed() or sandbox.find(cluster.run_dir, cluster.name) is None


def start(cluster: UpOptions) -> UpOptions:
    """Install and start the services, and wait until the node is Ready; return the cluster as it runs."""
    before = settings.load()
    installation.check_change(settings.in_effect(), before)
    if before.role not in {"", BOTH, SANDBOX} or before.data_dir != cluster.data_dir:
        raise UsageError(
            f"this machine is installed as {before.role} in {before.data_dir}; to start that: sudo edgekube install; for another cluster beside it: --data-dir DIR --sandbox"
        )
    if before.role == BOTH and not (cluster.data_dir / saved_options.FILE).exists():
        # Made by `install`: its settings hold.
        name = str(before.values.get("node-name") or socket.gethostname().lower())
        address = own_address(ipv6=cluster.families.startswith("IPv6"))
        cluster = replace(cluster, sandbox=False, node_name=name, address=address)
        wanted = Settings(BOTH, {**before.values, **_agent_settings(cluster)})
    else:
        wanted = _settings_for(cluster, before)
    arguments = service_flags.checked_arguments(wanted, has_token=settings.TOKEN_FILE.exists())
    preflight.refuse(preflight.failures_of(wanted))
    for step in plan_install(
        installation.desired(wanted, arguments), installation.observe(), root=installation.ROOT
    ):
        print(step.summary, flush=True)
        step.apply()
    up.wait_ready(cluster, print, supervised=cluster.sandbox)
    return cluster


def _settings_for(cluster: UpOptions, before: Settings) -> Settings:
    """Return the settings of a cluster of `up`, and let it remember its options; raises EdgekubeError."""
    last_port = saved_options.load_options(cluster.data_dir).port
    if up.check_start(cluster) is None:
        saved_options.save_options(cluster)
    if cluster.sandbox:
        return Settings(SANDBOX, {"cluster": cluster.name})
    _, pods, _, services = family_flags(cluster.families)
    first = {
        "cluster": cluster.name,
        "node-name": cluster.node_name,
        "cgroup-root": up.cgroup_of(cluster),
        "port": cluster.port,
        "cluster-cidr": pods,
        "service-cidr": services,
        "network": cluster.network,
    }
    port = {} if cluster.port == last_port else {"port": cluster.port}
    ingress = {} if cluster.ingress else {"no-ingress": True}
    return Settings(BOTH, {**first, **before.values, **port, **ingress, **_agent_settings(cluster)})


def _agent_settings(cluster: UpOptions) -> dict[str, Any]:
    parser = Parser(prog="edgekube agent", add_help=False)
    service_flags.add(parser)
    return service_flags.given(
        parser.parse(["--verbose" if flag == "-v" else flag for flag in cluster.agent_flags])
    )
