"""Implement `edgekube install`, which installs the server and agent as systemd services."""

import argparse
import contextlib
import os
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from edgekube.cli.hints import sudo_command_line
from edgekube.cli.machine import apply_steps, service_flags, trial
from edgekube.cli.machine.host import need_root
from edgekube.cli.output import add_json_output
from edgekube.cli.parsing import UsageError, add_dry_run, add_duration, add_root, describe
from edgekube.cli.progress import Progress
from edgekube.config.joining import trust
from edgekube.config.joining.join_tokens import InvalidToken, JoinToken
from edgekube.config.options import UpOptions
from edgekube.config.settings.server import TOKEN_WITHOUT_SERVER
from edgekube.config.websocket import is_websocket_url
from edgekube.install import installed_trust, service_settings, settings, systemd, units
from edgekube.install.install import DesiredInstallation, plan_install
from edgekube.install.local import harmful_settings, installation, preflight, sandbox, up
from edgekube.install.proxy_variables import plan_proxy_variables
from edgekube.install.settings import AGENT, BOTH, SERVER, TOKEN_FILE, Settings, below
from edgekube.install.steps import ProvisionError, Step
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.problems import Problem


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The command checks the machine, saves the settings in `/etc/edgekube/config.yaml` and starts the
        systemd services. A second run keeps the settings that you omit, and restarts only the services
        that are stopped or outdated. To change a setting later, use `edgekube config set`.

        Every option of `edgekube server` and `edgekube agent` is also a setting of this command, except for
        `--cluster-reset`. Some settings cannot be changed later, and their descriptions state that.
        """,
        examples="""
        # Install the first board as a server that also runs pods
        sudo edgekube install both --wait 2m

        # Add a board, with a token from `edgekube token add`
        sudo edgekube install agent --server https://192.168.1.10:6443 --token-file token

        # Add a server to a cluster that was started with --cluster-init
        sudo edgekube install both --server https://192.168.1.9:6443 --token-file server-token
        """,
    )
    parser.add_argument(
        "role",
        nargs="?",
        choices=(SERVER, AGENT, BOTH),
        help="the role to install (default: the role that is already installed)",
    )
    parser.add_argument(
        "--config",
        metavar="FILE",
        help=(
            "replace all settings with those in this YAML file. Use - to read it from standard input "
            "(default: keep the installed settings)"
        ),
    )
    add_apply_options(parser, wait_seconds=0)
    service_flags.add(parser)


def add_apply_options(parser: argparse.ArgumentParser, *, wait_seconds: float) -> None:
    """Add the options that `apply_settings` reads. `wait_seconds` is the default of `--wait`."""
    parser.add_argument(
        "--no-start", action="store_true", help="enable the services, but do not start or restart them"
    )
    add_duration(
        parser,
        "--wait",
        default=wait_seconds,
        text="how long to wait until the API server is ready and the node has joined, or 0 not to wait. "
        "A trial of changed settings always waits, and uses this time limit unless it is 0",
    )
    add_root(parser)
    add_dry_run(parser)
    add_json_output(parser)


def run(options: argparse.Namespace) -> None:
    """Apply the settings from the settings file or `--config`, overridden by the flags."""
    root = options.root or installation.ROOT
    if options.root is None:
        need_root("install")
    if options.config is None:
        base = settings.load(root)
    else:
        content = sys.stdin.buffer.read() if options.config == "-" else Path(options.config).read_bytes()
        base = settings.parse(content, f"--config {options.config}")
    role = options.role or base.role or settings.load(root).role
    if not role:
        raise UsageError("nothing is installed yet. Specify a role: server, agent or both")
    changes = service_flags.settings_from_flags(options)
    if changes and role == settings.SANDBOX:
        raise UsageError("to change a setting of this cluster, run: sudo edgekube config set KEY=VALUE")
    # When an agent is promoted to a server, it keeps its `server` setting only if the flag is passed again.
    if options.config is None and base.role == AGENT and role != AGENT:
        changes.setdefault("server", None)
    apply_settings(Settings(role, base.values), changes, options)


def apply_settings(base: Settings, changes: Mapping[str, Any], options: argparse.Namespace) -> None:
    """Validate `base` with `changes` and the machine, then save them and restart the outdated services.

    The value None removes a setting.
    """
    root = options.root or installation.ROOT
    live = options.root is None
    new_settings, new_token = _take_token(service_settings.with_changes(base, changes))
    removes_token = new_token is None and changes.get("token-file", "") is None
    keeps_token = not removes_token and below(root, TOKEN_FILE).exists()
    arguments = service_settings.checked_arguments(
        new_settings, has_token=new_token is not None or keeps_token
    )
    if live:
        _check_machine(new_settings)
    token = new_token or (installed_trust.stored_token(new_settings, root) if keeps_token else None)
    if new_settings.role == AGENT and token and not new_token and changes.get("insecure-join"):
        raise UsageError(
            f"insecure-join has no effect while the join token in {TOKEN_FILE} identifies a specific "
            "cluster. To remove the token too, run: sudo edgekube config set insecure-join=true token-file="
        )
    _check_token_usage(new_settings, token, is_new=new_token is not None, root=root)
    problems = _check_cluster(new_settings, token, root=root)
    if live:
        problems += preflight.failures_of(new_settings, remember=not options.dry_run)
    if not options.dry_run:
        preflight.raise_if_fatal(problems)
    token_file = _token_to_store(new_token, new_settings, root=root) if new_token else None
    desired_services = installation.desired(
        new_settings, arguments, token=b"" if removes_token else token_file
    )
    steps = plan_install(desired_services, installation.observe() if live else None, root=root)
    # The environment of a later command must not change the proxy of a node that works.
    is_joining = (
        live and is_websocket_url(new_settings.values.get("server")) and not installation.member(new_settings)
    )
    if is_joining and (proxy_steps := plan_proxy_variables(os.environ, root)):
        restart = systemd.RestartUnit(units.unit_name(AGENT))
        steps = [*proxy_steps, *(step for step in steps if step != restart), restart]
    if options.no_start:
        steps = [step for step in steps if not isinstance(step, systemd.RestartUnit)]
    started = live and not options.dry_run and not options.no_start
    if not (started and _apply_on_trial(desired_services, steps, options=options)):
        with explaining_undo(base, changes if installation.is_installed() else {}):
            apply_steps.apply_steps(steps, options)
            if started and options.wait:
                _wait(new_settings, options.wait)
    apply_steps.print_result(steps, options, problems=problems)
    if started and steps and not options.output:
        print(f"To check the edgekube services, run: {sudo_command_line('status')}")


def _apply_on_trial(
    desired: DesiredInstallation, steps: Sequence[Step], *, options: argparse.Namespace
) -> bool:
    """Reach the result of `steps` through a trial. Return False if this change can have no trial."""
    if not trial.try_settings(desired.settings, seconds=options.wait or trial.DEFAULT_TIMEOUT_SECONDS):
        return False
    # The trial has applied everything except the join token, which a healthy machine does not need.
    for step in plan_install(desired, installation.observe(), root=installation.ROOT):
        step.apply()
    if not options.output:
        print("\n".join(step.summary for step in steps))
    return True


@contextlib.contextmanager
def explaining_undo(previous: Settings, changes: Mapping[str, Any]) -> Iterator[None]:
    """If a service does not start with changed settings, add their previous values to the error."""
    try:
        yield
    except EdgekubeError as error:
        values = service_settings.canonical(previous.values)
        old = [
            f"\n  {key}: {settings.without_secrets(settings.as_text(values.get(key, 'not set')))}"
            for key in changes
            if key != "token-file"
        ]
        if not old:
            raise
        raise ProvisionError(
            f"{error}\nThe new settings are saved. To go back, restore these values with "
            f"`edgekube config set` or `edgekube config unset`:{''.join(old)}",
            problem_reason=error.problem_reason,
        ) from error


def _take_token(new_settings: Settings) -> tuple[Settings, JoinToken | None]:
    """Separate the join token, which is stored in its own file, from the other settings.

    Returns:
        The remaining settings and the join token. The token is None if it was not given.
    """
    values = dict(new_settings.values)
    text = values.pop("token", None)
    file = Path(str(values.pop("token-file", TOKEN_FILE)))
    if file != TOKEN_FILE:
        return Settings(new_settings.role, values), JoinToken.read(file)
    try:
        return Settings(new_settings.role, values), None if text is None else JoinToken.parse(str(text))
    except InvalidToken as error:
        raise UsageError(f"token: {error}", problem_reason="NotJoined") from error


def _token_to_store(token: JoinToken, new_settings: Settings, *, root: Path) -> bytes:
    """Return the content of the token file, which has no secret if the machine has already joined."""
    if token.bearer and installation.has_joined(new_settings, root):
        print("This machine has already joined, so the token's secret is not stored.", file=sys.stderr)
        token = token.without_secret()
    return f"{token}\n".encode()


def _check_token_usage(new_settings: Settings, token: JoinToken | None, *, is_new: bool, root: Path) -> None:
    """Check that the options of `edgekube install` for joining a cluster are consistent.

    Raises:
        UsageError: A required join token is missing, or a server gets a new token without `--server`.
    """
    is_member = installed_trust.is_member(new_settings, root)
    if new_settings.role == AGENT:
        if not (token or is_member or new_settings.values.get("insecure-join")):
            raise UsageError(trust.TOKEN_REQUIRED, problem_reason="NotJoined")
    elif "server" not in new_settings.values:
        if is_new:
            raise UsageError(TOKEN_WITHOUT_SERVER)
    elif not (token or is_member):
        raise UsageError("--server needs --token-file with the output of `edgekube token add --role server`")


def _check_cluster(new_settings: Settings, token: JoinToken | None, *, root: Path) -> list[Problem]:
    """Check that the join token and `--server` belong to this machine's cluster.

    Returns:
        The mismatches that are only warnings and do not stop the installation.

    Raises:
        ProvisionError: The join token or a changed `--server` belongs to another cluster.
    """
    previous = Settings()
    with contextlib.suppress(ProvisionError):
        previous = settings.load(root)
    conflicts = installed_trust.conflicts(new_settings, token, root=root)
    for conflict in conflicts:
        # An unchanged server URL must not block an upgrade, because its address may have been reassigned.
        if conflict.severity == "Critical" or new_settings.values.get("server") != previous.values.get(
            "server"
        ):
            raise ProvisionError(
                f"{conflict.message}. Nothing was changed.\n{' '.join(conflict.fix)}",
                problem_reason=conflict.reason,
            )
    return conflicts


def _check_machine(new_settings: Settings) -> None:
    if not systemd.is_booted():
        raise UsageError(
            "this machine does not run systemd. Use `sudo edgekube up`, or start `edgekube "
            "server` or `edgekube agent` from your init system"
        )
    if not installation.is_installed() and sandbox.find(UpOptions().run_dir, UpOptions().name):
        raise UsageError(
            "a cluster is already running here without systemd. Stop it first: sudo edgekube down"
        )
    previous = Settings()
    # Ignore a damaged settings file, because --config is how the user replaces it.
    with contextlib.suppress(ProvisionError):
        previous = settings.in_effect()
    installation.check_change(previous, new_settings)
    harmful_settings.check(previous, new_settings)


def _wait(new_settings: Settings, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    for service, goal, is_reached in (
        (SERVER, "the API server is ready", lambda: installation.is_api_ready(new_settings)),
        (AGENT, "the node has joined", lambda: installation.member(new_settings) is not None),
    ):
        try:
            if service in new_settings.services:
                with Progress(f"Waiting until {goal}"):
                    up.wait_for(is_reached, goal, timeout_seconds=deadline - time.monotonic())
        except up.UpError as error:
            raise ProvisionError(
                f"{error}\n{systemd.log_tail(units.unit_name(service))}",
                problem_reason="NotJoined" if service == AGENT else "NotStarted",
            ) from error
