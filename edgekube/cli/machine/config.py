"""Implement `edgekube config`, which shows and changes the settings of this machine's server and agent.

The settings of systemd services are in the settings file, and `install` applies them. A cluster that the
supervisor of `edgekube up` runs keeps its settings among its saved options.
"""

import argparse
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from edgekube.cli.commands import LINUX, Command
from edgekube.cli.machine import apply_steps, install, service_flags, trial, up_services
from edgekube.cli.machine.cluster_flags import local_installation
from edgekube.cli.machine.host import need_root
from edgekube.cli.output import add_output, print_listing
from edgekube.cli.parsing import UsageError, add_cluster_dir, add_duration, describe
from edgekube.cli.terminal import warn
from edgekube.config import saved_options
from edgekube.config.options import UpOptions
from edgekube.install import service_settings, settings, systemd, units
from edgekube.install.local import sandbox, up
from edgekube.install.settings import BOTH, SANDBOX, Settings
from edgekube.install.steps import Action, Step
from edgekube.lib.filesystem.checked import mirror_exists

SUBCOMMANDS = (
    Command("get", "show the settings of this machine", needs=LINUX, aliases=("list",)),
    Command("set", "change settings, and restart the services that use them", needs=LINUX),
    Command("unset", "return settings to their defaults", needs=LINUX, aliases=("remove",)),
    Command("network", "try a network profile, such as a new Wi-Fi key", needs=LINUX),
)
LISTS_THAT_REPLACE_DEFAULTS = (
    "eviction-hard",
    "pod-security-exempt-namespaces",
    "ssh-ports",
    "system-pods",
    "websocket-proxies",
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube config`."""
    describe(
        parser,
        """
        Each machine has its own settings, so run this command with sudo on the node or the server. The keys
        are the options of `edgekube server` and `edgekube agent`, without their leading dashes.

        To change nodes from your laptop, use `edgekube node config`. To change your kubeconfig, use
        `edgekube kubectl config`.
        """,
        examples="""
        # Allow at most 20 pods on this node
        sudo edgekube config set max-pods=20
        """,
    )


def add_get(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `edgekube config get`."""
    describe(
        parser,
        "For one key, only its value or else its default is printed. Tokens and passwords are never shown.",
        examples="""
        # Show one setting
        sudo edgekube config get max-pods
        """,
    )
    parser.add_argument("keys", nargs="*", metavar="KEY", help="a setting (default: all settings)")
    add_cluster_dir(parser)
    add_output(parser)


def add_set(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `edgekube config set`."""
    describe(
        parser,
        """
        The command checks the values, saves them, and restarts the services that use them. Pods keep
        running, except in a cluster that `edgekube up` runs in a sandbox or without systemd.

        On a healthy machine with systemd services, the change is a trial that continues if your SSH session
        ends. The previous settings return unless the machine stays healthy and reaches the server.
        """,
        examples="""
        # Turn on a switch, and replace a list
        sudo edgekube config set verbose=true tls-san=pi.example.com tls-san=100.64.0.1
        """,
    )
    parser.add_argument("pairs", nargs="+", metavar="KEY=VALUE", help="a setting and its new value")
    _add_change_options(parser)


def add_unset(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `edgekube config unset`."""
    describe(
        parser,
        "Services restart as with `edgekube config set`. The key `token-file` removes the stored join token.",
        examples="""
        # Allow the default number of pods again
        sudo edgekube config unset max-pods
        """,
    )
    parser.add_argument("keys", nargs="+", metavar="KEY", help="a setting")
    _add_change_options(parser)


def add_network(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `edgekube config network`."""
    describe(
        parser,
        """
        The node activates the profile, and saves it only after the agent has reached the server. Otherwise,
        or after a power cut, it returns to its previous profiles. The trial continues if your SSH session
        ends. The command needs NetworkManager, and does not work on a server.

        The file replaces the one with the same name in `/etc/NetworkManager/system-connections`, if any.
        """,
        examples="""
        # Try an edited copy of the Wi-Fi profile
        sudo edgekube config network wifi.nmconnection
        """,
    )
    parser.add_argument("file", type=Path, metavar="FILE", help="a NetworkManager keyfile")
    add_duration(
        parser,
        "--timeout",
        default=trial.DEFAULT_TIMEOUT_SECONDS,
        text="how long the node may take to connect, and then to become healthy",
    )


def _add_change_options(parser: argparse.ArgumentParser) -> None:
    add_cluster_dir(parser)
    install.add_apply_options(parser, wait_seconds=300)


def run_get(options: argparse.Namespace) -> None:
    """Print the value and the default of the selected settings."""
    selected = [service_settings.setting_of(key).key for key in options.keys]
    cluster, current = _load(options)
    values = service_settings.canonical(current.values)
    if cluster:
        values |= {"data-dir": str(cluster.data_dir), **up.own_settings(cluster)}
    service_settings.check_role(current.role, selected)
    defaults = service_settings.defaults_of(current.role)
    items = [
        {"key": key, "value": settings.without_secrets(values.get(key)), "default": defaults.get(key, "")}
        for key in selected or sorted(defaults, key=lambda key: (key not in values, key))
    ]
    rows = [(each["key"], settings.as_text(each["value"]), each["default"]) for each in items]
    if len(selected) == 1 and not options.output:
        print(rows[0][1] if selected[0] in values else rows[0][2])
    else:
        print_listing(options, items, ("KEY", "VALUE", "DEFAULT"), rows, empty="")


def run_set(options: argparse.Namespace) -> None:
    """Change settings and apply them."""
    _change(service_flags.settings_from_pairs(options.pairs), options)


def run_unset(options: argparse.Namespace) -> None:
    """Remove settings and apply the defaults."""
    _change(dict.fromkeys(options.keys), options)


def run_network(options: argparse.Namespace) -> int:
    """Try a network profile, and return the exit code."""
    need_root("config", "network")
    if sandbox.is_inside():
        raise UsageError("a simulated machine has no network profiles")
    return trial.run("start-network", options.file, seconds=options.timeout)


def _load(options: argparse.Namespace) -> tuple[UpOptions | None, Settings]:
    """Return the options of `edgekube up` if its supervisor runs the cluster, and the present settings."""
    if root := getattr(options, "root", None):
        if (mounted := settings.load(root)).role:
            return None, mounted
    elif sandbox.is_inside():
        # The settings file that is visible here belongs to the host.
        raise UsageError("the settings of a simulated machine cannot be shown or changed from inside it")
    elif settings.FOLDER.exists() or Path(options.data_dir or settings.DATA_DIR).exists():
        need_root("config")
        cluster, installed = local_installation(options.data_dir)
        if installed.role not in {"", SANDBOX}:
            return None, settings.load()
        if mirror_exists(cluster.data_dir / saved_options.FILE):
            return cluster, Settings(BOTH, cluster.settings)
    raise UsageError(
        "no server or agent is installed here. Run this command with sudo on the node or the server. "
        "To log in to a node, run: edgekube node ssh NODE\n"
        "For a cluster from `edgekube up --data-dir DIR`, pass the same --data-dir."
    )


def _warn_about_lost_values(current: Settings, changes: Mapping[str, Any]) -> None:
    """Warn if a new list lacks values of the old one, because the user may have intended to add a value."""

    def names_in(value: object) -> set[str]:
        return {re.split(r"[=<]", each)[0] for each in settings.as_text(value).split(",")} - {"", "none"}

    values = service_settings.canonical(current.values)
    defaults = service_settings.defaults_of(current.role)
    for name, value in changes.items():
        if not names_in(value):
            continue
        setting = service_settings.setting_of(name)
        if not (setting.is_repeatable or "," in setting.syntax.placeholder):
            continue
        key = setting.key
        default = defaults.get(key, "") if key in LISTS_THAT_REPLACE_DEFAULTS else ""
        # The description of a default begins with its value.
        if lost := names_in(values.get(key, default.partition(" ")[0])) - names_in(value):
            shown = settings.without_secrets(", ".join(sorted(lost)))
            effect = f"loses {shown}" if key in values else f"replaces its default: {default}"
            warn(f"{key} {effect}. The command replaces the whole list, so repeat each value to keep.")


def _change(changes: Mapping[str, Any], options: argparse.Namespace) -> None:
    """Validate, save and apply changed settings. The value None removes a setting."""
    cluster, current = _load(options)
    _warn_about_lost_values(current, changes)
    if cluster is None:
        install.apply_settings(current, changes, options)
        return
    changed = replace(cluster, settings=service_settings.with_changes(current, changes).values)
    up.check_settings(changed, changes)
    steps = _plan_restart(changed, options) if changed != cluster else []
    with install.explaining_undo(current, changes):
        apply_steps.apply_steps(steps, options)
    apply_steps.print_result(steps, options)


def _plan_restart(cluster: UpOptions, options: argparse.Namespace) -> Sequence[Step]:
    """Return the steps that save the options of `edgekube up`, and restart the cluster if it is running."""
    file = cluster.data_dir / saved_options.FILE
    steps: list[Step] = [Action(f"write {file}", partial(saved_options.save_options, cluster))]
    if options.no_start or sandbox.find(cluster.run_dir, cluster.name) is None:
        return steps
    if up_services.is_managed(cluster):
        steps.append(systemd.RestartUnit(units.unit_name(SANDBOX)))
    else:
        steps.append(Action("stop the cluster and its pods", partial(up.down, cluster, lambda _: None)))
        steps.append(Action("start the cluster", partial(up.start_supervisor, cluster)))
    if options.wait:
        wait = partial(up.wait_ready, replace(cluster, timeout_seconds=options.wait), lambda _: None)
        steps.append(Action("wait until the node is Ready", wait))
    return steps
