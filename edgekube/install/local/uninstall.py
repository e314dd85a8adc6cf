"""List the steps of `edgekube uninstall`, and stop the pods of the node on this machine."""

import contextlib
import os
import shlex
import shutil
from collections.abc import Collection
from functools import partial
from pathlib import Path

from edgekube.agent.kubelet.shutdown import MARKER
from edgekube.config import saved_options
from edgekube.config.joining import status as join_status
from edgekube.config.node_options import KUBELET_DEFAULTS
from edgekube.config.options import AgentOptions, UpOptions
from edgekube.config.paths import NODE_RUN, RUN, AgentPaths, ServerPaths
from edgekube.host.board.checks.inputs import REBOOT_NOTE
from edgekube.host.runtime.podman.private_files.paths import remove_shared_caches
from edgekube.host.service import health_socket, upgrade_status
from edgekube.install import fixes, systemd, units
from edgekube.install.install import plan_removal
from edgekube.install.local import installation, sandbox, user_kubeconfig
from edgekube.install.settings import AGENT, FOLDER, SERVER, Settings
from edgekube.install.steps import Action, ProvisionError, Step, output_of
from edgekube.lib.filesystem.checked import COPIES, mirror_exists
from edgekube.lib.filesystem.mounts import unmount_below

PURGED = ".purged"
"""The package's postrm script creates this file in the data directory when it deletes the settings."""
DATA_ENTRIES = (SERVER, AGENT, "logs", PURGED, saved_options.FILE, COPIES, Path(REBOOT_NOTE).name)
"""The entries of the data directory that belong to edgekube.

Only these are deleted, because the directory can be a disk that also holds other files.
"""
NAMESPACES = Path("/run/netns")
SHARED_FOLDERS = (
    "/var/cache/containers",
    str(RUN),
    str(NAMESPACES),
    "/var/lib/containers",
    "/run/containers/networks",
    "/run/containers",
    "/run/cdi",
    "/run/wireguard",
    "/run/crun",
    "/run/runc",
    "/run/runsc",
    "/var/lib/cni/networks",
    "/var/lib/cni",
)
KUBELET_FOLDERS = ("/var/log/pods", "/var/log/containers", "/var/lib/kubelet")
OTHER_KUBELETS = (
    "/var/lib/rancher",
    "/var/lib/k0s",
    "/etc/kubernetes/kubelet.conf",
    "/var/lib/kubelet/config.yaml",
    "/snap/microk8s",
)
LAST_GRACE_SECONDS = 10.0


def stop_pods(settings: Settings) -> None:
    """Terminate any remaining pods, and remove their mounts, interfaces, nftables rules and cgroups."""
    from edgekube.agent.joining.node_cleanup import clear_node, terminate_pods  # noqa: PLC0415 - a dry run needs no netlink

    cgroup = str(settings.values.get("cgroup-root", AgentOptions().cgroup_root))
    terminate_pods(cgroup, seconds=LAST_GRACE_SECONDS)
    root_dir = Path(str(settings.values.get("root-dir", KUBELET_DEFAULTS["root_dir"])))
    clear_node(AgentPaths(settings.data_dir / AGENT), cgroup, root_dir=root_dir)
    unmount_below(_run_dir(settings))
    sandbox.remove_cgroups(cgroup)


def plan_uninstall(settings: Settings, *, keep_data: bool) -> list[Step]:
    """Return the steps that stop and remove this machine's pods and edgekube's systemd services.

    Unless `keep_data` is True, the steps also delete edgekube's settings and data.

    Raises:
        ProvisionError: An upgrade is in progress. Its rollback would install the services again.
    """
    if upgrade_status.is_in_progress():
        raise ProvisionError(
            "an upgrade or another change is in progress. Try again when it has ended",
            problem_reason="UpgradeRolledBack",
        )
    observed = installation.observe() if systemd.is_booted() else None
    steps = plan_removal(observed, root=installation.ROOT)
    if (
        observed
        and observed.states[units.unit_name(AGENT)].active == "active"
        and _run_dir(settings).is_dir()
    ):
        steps.insert(0, Action("signal the agent to stop its pods", (_run_dir(settings) / MARKER).touch))
    started_by_up = mirror_exists(settings.data_dir / saved_options.FILE)
    if started_by_up and not steps:
        steps += _plan_stop_without_systemd(settings.data_dir)
    paths = [installation.FINGERPRINTS, health_socket.FOLDER]
    agent_wants = units.FOLDER / f"{units.unit_name(AGENT)}.wants"
    paths += [folder / upgrade_status.BOOT_CHECK for folder in (units.WANTS, agent_wants, units.FOLDER)]
    # Otherwise the data directory belongs to a server or an agent that the user runs by hand.
    if not keep_data and (settings.role or steps or started_by_up or (settings.data_dir / PURGED).exists()):
        server = ServerPaths(settings.data_dir / SERVER)
        steps += [
            Action(
                f'remove the context "{each.name}" from {each.path}',
                partial(user_kubeconfig.remove, server, each),
            )
            for each in user_kubeconfig.recorded(server)
        ]
        if settings.role != SERVER:
            steps.append(
                Action(
                    "remove the node's mounts, network interfaces and nftables rules",
                    partial(_clear_node, settings),
                )
            )
        overrides = (units.FOLDER / f"{name}.d" for name in units.all_names())
        paths += [
            *overrides,
            NODE_RUN,
            upgrade_status.FOLDER,
            Path("/run/edgekube-ingress"),
            *(settings.data_dir / name for name in DATA_ENTRIES),
        ]
        # Delete the settings last, so that an interrupted uninstall can still find the data directory.
        paths.append(FOLDER)
    return [*steps, *(Action(f"remove {path}", partial(_remove, path)) for path in paths if path.exists())]


def plan_program_removal(data_dirs: Collection[Path]) -> list[Step]:
    """Return the steps that remove the copies of edgekube and kubectl that `make up` installed.

    There are no steps if edgekube was installed in another way. The changes that `edgekube status --fix` made
    are undone first, because undoing them requires edgekube.

    Args:
        data_dirs: The data directories of the real and simulated clusters that this uninstall also stops.

    Raises:
        ProvisionError: Another cluster still needs edgekube, or a boot file was edited after `edgekube status
            --fix` changed it.
    """
    if not installation.is_source_install():
        return []
    for logs in sandbox.running_log_dirs():
        if not any(logs.resolve().is_relative_to(folder.resolve()) for folder in data_dirs):
            stop = f"sudo edgekube down --data-dir {shlex.quote(str(logs.parent))}"
            raise ProvisionError(f"the cluster in {logs.parent} is still running. Stop it first: {stop}")
    prefix = installation.SOURCE_INSTALL
    links = [
        link
        for link in sorted(installation.SOURCE_INSTALL_LINKS.iterdir())
        if link.is_symlink() and link.readlink().is_relative_to(prefix)
    ]
    paths = [path for path in (*links, prefix / "kubectl", prefix / "venv") if os.path.lexists(path)]
    return [
        *fixes.plan_undo(installation.ROOT),
        *(Action(f"remove {path}", partial(_remove_program, path)) for path in paths),
    ]


def _remove_program(path: Path) -> None:
    if path.is_symlink() or not path.is_dir():
        path.unlink()
    else:
        shutil.rmtree(path)
    # These directories are kept if they contain anything else.
    for folder in (installation.SOURCE_INSTALL, fixes.UNDO_FILE.parent):
        with contextlib.suppress(OSError):
            folder.rmdir()


def _plan_stop_without_systemd(data_dir: Path) -> list[Step]:
    """Return the step that stops a cluster that `edgekube up` runs without systemd, if any."""
    from edgekube.config import cluster_name  # noqa: PLC0415 - rarely needed
    from edgekube.install.local import up  # noqa: PLC0415 - rarely needed

    saved = saved_options.load_options(data_dir)
    name = cluster_name.stored_name(ServerPaths(data_dir / SERVER)) or cluster_name.default_name(data_dir)
    options = UpOptions(
        data_dir=data_dir, run_dir=Path(saved.run_dir), name=name, sandbox=bool(saved.sandbox)
    )
    if not sandbox.was_started(options.run_dir, name):
        return []
    return [Action(f"stop the cluster {name}", partial(up.down, options, lambda _: None))]


def _clear_node(settings: Settings) -> None:
    """Remove the files that a node has created outside its data directory.

    Directories that other programs may also use are removed only if they are empty.
    """
    if AGENT in settings.services:
        stop_pods(settings)
    join_status.clear(AgentPaths(settings.data_dir / AGENT))
    _remove_kubelet_folders(settings.data_dir / AGENT)
    if NAMESPACES.is_dir() and not any(NAMESPACES.iterdir()):
        # The directory is bind-mounted onto itself, which Path.is_mount cannot detect.
        with contextlib.suppress(ProvisionError):
            output_of(("umount", NAMESPACES))
    remove_shared_caches()
    # crun compiles a seccomp profile again if another program needs it.
    _remove(Path("/run/crun/.cache"))
    _remove(Path("/run/edgekube-host-change.lock"))
    for folder in SHARED_FOLDERS:
        with contextlib.suppress(OSError):
            Path(folder).rmdir()


def _remove_kubelet_folders(agent_dir: Path) -> None:
    """Remove the standard kubelet directories, unless another Kubernetes installation may own them."""
    is_shared = any(Path(file).exists() for file in OTHER_KUBELETS)
    for path in map(Path, KUBELET_FOLDERS):
        if not is_shared:
            _remove(path)
        elif path.is_symlink() and path.resolve().is_relative_to(agent_dir.resolve()):
            # The other kubelet could not create its logs below a link whose target is deleted.
            path.unlink()


def _run_dir(settings: Settings) -> Path:
    return Path(str(settings.values.get("run-dir", NODE_RUN)))


def _remove(path: Path) -> None:
    """Delete a directory tree without deleting the contents of file systems mounted inside it.

    If `path` itself is a mount point or the target of a symlink, the emptied directory remains.
    """
    if path.is_dir():
        unmount_below(path)
        for entry in path.iterdir():
            (shutil.rmtree if entry.is_dir() and not entry.is_symlink() else os.unlink)(entry)
    if path.is_symlink() or not path.is_dir():
        path.unlink(missing_ok=True)
    with contextlib.suppress(OSError):
        path.rmdir()
    if path.name in DATA_ENTRIES or path.parent == RUN:
        with contextlib.suppress(OSError):
            path.parent.rmdir()
