"""`edgekube install`: run server, agent or both as systemd services that come back after every boot."""

import argparse
import contextlib
import sys
import time
from pathlib import Path

from edgekube.board.base import PreflightFailure
from edgekube.cli.hints import sudo_command_line
from edgekube.cli.machine import changes, server_ha_flags, service_flags
from edgekube.cli.machine.host import need_root
from edgekube.cli.parsing import UsageError, timeout
from edgekube.config.options import UpOptions
from edgekube.joining import installed_trust, trust
from edgekube.machine import installation, preflight, sandbox, up
from edgekube.provision import settings, systemd, units
from edgekube.provision.install import plan_install
from edgekube.provision.settings import AGENT, BOTH, SERVER, TOKEN_FILE, Settings, below
from edgekube.provision.steps import ProvisionError
from edgekube.security.join_tokens import InvalidToken, JoinToken


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.epilog = (
        f"Settings are added to {settings.CONFIG_FILE}; only a service whose settings changed is restarted."
    )
    parser.add_argument("role", nargs="?", choices=(SERVER, AGENT, BOTH), help="default: the one installed")
    parser.add_argument(
        "--config", metavar="FILE", help="replace all settings by those of a YAML file; -: standard input"
    )
    parser.add_argument(
        "--unset",
        action="append",
        default=[],
        metavar="KEY",
        help="remove a setting, or the stored token with token-file; may be repeated",
    )
    parser.add_argument(
        "--no-start", action="store_true", help="enable the services, but neither start nor restart them"
    )
    parser.add_argument(
        "--wait",
        type=timeout,
        default=0,
        metavar="DURATION",
        help="until the API is ready and the node has joined",
    )
    parser.add_argument(
        "--root", type=Path, metavar="DIR", help="only write files, into the system mounted there"
    )
    changes.add(parser)
    service_flags.add(parser)
    service_flags.add_those_of_k3s(parser)


def run(options: argparse.Namespace) -> int:
    """Check everything, then change what differs."""
    root = options.root or installation.ROOT
    live = options.root is None
    if live:
        need_root("install")
    wanted, new_token = _take_token(_wanted(options, root))
    removes_token = new_token is None and "token-file" in options.unset
    keeps_token = not removes_token and below(root, TOKEN_FILE).exists()
    arguments = service_flags.checked_arguments(wanted, has_token=new_token is not None or keeps_token)
    if live:
        _check_machine(wanted)
    token = new_token or (installed_trust.stored_token(wanted, root) if keeps_token else None)
    _check_token_usage(wanted, token, is_new=new_token is not None, options=options)
    problems = _check_cluster(wanted, token, root=root)
    if live:
        problems += preflight.failures_of(wanted, remember=not options.dry_run)
    if not options.dry_run:
        preflight.refuse(problems)
    token_file = f"{new_token}\n".encode() if new_token else None
    desired = installation.desired(wanted, arguments, token=b"" if removes_token else token_file)
    steps = plan_install(desired, installation.observe() if live else None, root=root)
    if options.no_start:
        steps = [step for step in steps if not isinstance(step, systemd.RestartUnit)]
    changes.carry_out(steps, options)
    started = live and not options.dry_run and not options.no_start
    if started and options.wait:
        _wait(wanted, options.wait)
    if options.output:
        changes.print_json(steps, problems)
        return 0
    for problem in problems:
        print(problem.describe())
    if started and steps:
        print(f"To check the services, run: {sudo_command_line('status')}")
    return 0


def _wanted(options: argparse.Namespace, root: Path) -> Settings:
    """Return the settings of the file, or of --config, with the command line's on top."""
    if options.config is None:
        base = settings.load(root)
    else:
        content = sys.stdin.buffer.read() if options.config == "-" else Path(options.config).read_bytes()
        base = settings.parse(content, f"--config {options.config}")
    role = options.role or base.role or settings.load(root).role
    if not role:
        raise UsageError("nothing is installed yet; name a role: server, agent or both")
    given = service_flags.given(options)
    flags = service_flags.flag_table()
    settings.check_keys(
        Settings(role, dict.fromkeys({*options.unset, *given} - set(base.values), "/any")), flags
    )
    # An agent's server is not one for a new server to join, unless that is said again.
    promoted = options.config is None and base.role == AGENT and role != AGENT
    dropped = {*options.unset, *(["server"] if promoted else [])}
    for key in given:
        if not any(key in flags[service] for service in settings.ROLES[role]):
            raise UsageError(f"--{key} is no setting of the role {role}")
    return Settings(role, {key: value for key, value in base.values.items() if key not in dropped} | given)


def _take_token(wanted: Settings) -> tuple[Settings, JoinToken | None]:
    """Return the settings without the token, which is stored in its own file, and the token if one was given."""
    values = dict(wanted.values)
    text = values.pop("token", None)
    file = Path(str(values.pop("token-file", TOKEN_FILE)))
    if file != TOKEN_FILE:
        return Settings(wanted.role, values), JoinToken.read(file)
    try:
        return Settings(wanted.role, values), None if text is None else JoinToken.parse(str(text))
    except InvalidToken as error:
        raise UsageError(f"token: {error}") from error


def _check_token_usage(
    wanted: Settings, token: JoinToken | None, *, is_new: bool, options: argparse.Namespace
) -> None:
    """Raise UsageError if the machine needs a token and has none, or if the token or a flag would be ignored."""
    is_member = installed_trust.is_member(wanted, options.root or installation.ROOT)
    if wanted.role == AGENT:
        if not (token or is_member or wanted.values.get("insecure-join")):
            raise UsageError(trust.TOKEN_REQUIRED)
        if token and not is_new and service_flags.given(options).get("insecure-join"):
            raise UsageError(
                f"--insecure-join has no effect while the token in {TOKEN_FILE} names a cluster. "
                "To remove the token, add --unset token-file"
            )
    elif "server" not in wanted.values:
        if is_new:
            raise UsageError(server_ha_flags.TOKEN_WITHOUT_SERVER)
    elif not (token or is_member):
        raise UsageError(
            "--server needs --token-file with the output of `edgekube token create --role server`"
        )


def _check_cluster(wanted: Settings, token: JoinToken | None, *, root: Path) -> list[PreflightFailure]:
    """Raise ProvisionError if the token or a changed `--server` names another cluster. Return the warnings."""
    before = Settings()
    with contextlib.suppress(ProvisionError):
        before = settings.load(root)
    conflicts = installed_trust.conflicts(wanted, token, root=root)
    for conflict in conflicts:
        # An unchanged server URL must not block an upgrade, because its address may have been reassigned.
        if conflict.fatal or wanted.values.get("server") != before.values.get("server"):
            raise ProvisionError(f"{conflict.problem}. Nothing was changed.\n{conflict.fix}")
    return conflicts


def _check_machine(wanted: Settings) -> None:
    if not systemd.is_booted():
        raise UsageError(
            "systemd does not run this machine; use `sudo edgekube up`, or start `edgekube server` or `edgekube agent` from its init system"
        )
    if not installation.is_installed() and sandbox.find(UpOptions().run_dir, UpOptions().name):
        raise UsageError("a cluster runs here without systemd; stop it first: sudo edgekube down")
    before = Settings()
    # --config is also the way out of a damaged file.
    with contextlib.suppress(ProvisionError):
        before = settings.in_effect()
    installation.check_change(before, wanted)


def _wait(wanted: Settings, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    for service, goal, is_reached in (
        (SERVER, "the API server is ready", lambda: installation.is_api_ready(wanted)),
        (AGENT, "the node has joined", lambda: installation.member(wanted) is not None),
    ):
        try:
            if service in wanted.services:
                up.wait_for(is_reached, goal, patience=deadline - time.monotonic())
        except up.UpError as error:
            raise ProvisionError(f"{error}\n{systemd.log_tail(units.unit_name(service))}") from error
