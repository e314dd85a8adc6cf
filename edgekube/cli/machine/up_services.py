"""Start the cluster of `edgekube up` as systemd services, so that it survives a reboot.

This applies only to the cluster in the default data directory.
"""

import socket
from dataclasses import replace

from edgekube.cli.parsing import UsageError
from edgekube.cli.progress import Progress
from edgekube.config import saved_options
from edgekube.config.options import UpOptions
from edgekube.install import service_settings, settings, systemd
from edgekube.install.install import plan_install
from edgekube.install.local import installation, preflight, sandbox, up
from edgekube.install.settings import BOTH, SANDBOX, Settings
from edgekube.lib.filesystem.checked import mirror_exists


def is_managed(cluster: UpOptions) -> bool:
    """Return True if systemd should run this cluster.

    Only the cluster in the default data directory qualifies. Clusters in other data directories are meant for
    experiments and do not survive a reboot.
    """
    if not systemd.is_booted() or cluster.data_dir != UpOptions().data_dir:
        return False
    return installation.is_installed() or sandbox.find(cluster.run_dir, cluster.name) is None


def start(cluster: UpOptions) -> UpOptions:
    """Install and start the cluster's systemd services, and wait until its node is Ready.

    Returns:
        The options with which the cluster runs. They differ from `cluster` if `edgekube install` created the
        cluster with other settings.
    """
    previous = settings.load()
    installation.check_change(settings.in_effect(), previous)
    if previous.role not in {"", BOTH, SANDBOX} or previous.data_dir != cluster.data_dir:
        raise UsageError(
            f"this machine is already installed as {previous.role} in {previous.data_dir}. To start "
            "that installation, run: sudo edgekube install\nTo run another cluster beside it, "
            "add: --data-dir DIR --sandbox"
        )
    if previous.role == BOTH and not mirror_exists(cluster.data_dir / saved_options.FILE):
        # The cluster was created by `edgekube install`, so its settings take precedence.
        name = str(previous.values.get("node-name") or socket.gethostname().lower())
        cluster = replace(cluster, sandbox=False, node_name=name)
        new_settings = Settings(BOTH, {**previous.values, **cluster.settings})
    else:
        new_settings = _settings_for(cluster, previous)
    arguments = service_settings.checked_arguments(new_settings, has_token=settings.TOKEN_FILE.exists())
    preflight.raise_if_fatal(preflight.failures_of(new_settings))
    for step in plan_install(
        installation.desired(new_settings, arguments), installation.observe(), root=installation.ROOT
    ):
        print(step.summary, flush=True)
        step.apply()
    with Progress("Starting the cluster") as progress:
        up.wait_ready(cluster, progress.print, supervised=cluster.sandbox)
    return cluster


def _settings_for(cluster: UpOptions, previous: Settings) -> Settings:
    """Return the service settings for a cluster created by `up`, and save its options.

    Raises:
        EdgekubeError: The cluster cannot start with these options.
    """
    last_port = saved_options.load_options(cluster.data_dir).port
    if up.check_start(cluster) is None:
        # Without a sandbox, the settings file is the only place for the settings.
        saved_options.save_options(cluster if cluster.sandbox else replace(cluster, settings={}))
    if cluster.sandbox:
        return Settings(SANDBOX, {"cluster": cluster.name})
    port = {} if cluster.port == last_port else {"port": cluster.port}
    return Settings(BOTH, {**up.own_settings(cluster), **previous.values, **port, **cluster.settings})
