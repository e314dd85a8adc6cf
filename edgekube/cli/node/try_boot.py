"""Implement `edgekube node try-boot`, which boots a new kernel or system on trial.

The board keeps the new system only if the node is healthy after booting it. Otherwise, the board returns to
the previous system.
"""

import argparse
import shlex
from pathlib import Path

from edgekube.cli.hints import program
from edgekube.cli.machine.host import need_root
from edgekube.cli.node.prepare import apply_plan
from edgekube.cli.parsing import UsageError, add_dry_run, add_duration, describe
from edgekube.host.board.boot_folder import find_boot_folder
from edgekube.host.board.checks import cgroups
from edgekube.host.board.system_files import SystemFiles
from edgekube.install.firmware import catalog, running_board, trial_gate
from edgekube.install.firmware import trial as trials
from edgekube.install.firmware.boot_config_edits import value_of
from edgekube.install.firmware.preparation import Preparation, remove_empty
from edgekube.install.steps import Step, plan_file
from edgekube.install.units import FOLDER, unit_name

BOOT_SECONDS = 180
"""The time allowed for booting, which is added to the timeout of the health check."""


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The Raspberry Pi firmware boots the new files once. They become the default only if the node stays
        healthy, reaches the server and starts a pod. Otherwise, the board returns to the previous
        system by itself.

        Run this command once before the first kernel update, so that the running kernel is kept.
        """,
        examples="""
        # Try the kernel that apt has installed
        sudo edgekube node try-boot --reboot

        # Show the result
        edgekube node try-boot --status
        """,
    )
    default = trials.Trial(slot="slot-a")
    parser.add_argument(
        "source",
        nargs="?",
        type=Path,
        metavar="DIR",
        help=(
            "a directory with a new kernel, initramfs, device trees, overlays/ or cmdline.txt. "
            "Boot files that are not in the directory stay unchanged (default: the top "
            "directory of the boot partition, where apt installs kernels)"
        ),
    )
    parser.add_argument(
        "--reboot",
        action="store_true",
        help="reboot and start the trial boot now (default: start it at the next boot)",
    )
    add_duration(
        parser,
        "--timeout",
        default=default.timeout_seconds,
        text="how long the node may take to become healthy after the trial boot",
    )
    add_duration(
        parser,
        "--settle",
        default=default.settle_seconds,
        text="how long the node must stay healthy for the trial boot to succeed",
    )
    parser.add_argument(
        "--new-root",
        type=Path,
        metavar="DIR",
        help=(
            "the directory where the new root file system is mounted, if the new cmdline.txt changes "
            "root= (default: none)"
        ),
    )
    parser.add_argument(
        "--offline", action="store_true", help="keep the new system even if it does not reach the server"
    )
    actions = parser.add_mutually_exclusive_group()
    actions.add_argument(
        "--status",
        action="store_true",
        help=(
            "show the result of the last trial boot. The exit code is 1 if it failed and 3 if it is pending"
        ),
    )
    actions.add_argument("--cancel", action="store_true", help="cancel the pending trial boot")
    actions.add_argument(
        "--undo",
        action="store_true",
        help=(
            "remove the kernel copies that were made for trial boots, and go back to booting the "
            "kernel that apt installs"
        ),
    )
    actions.add_argument("--resume", action="store_true", help=argparse.SUPPRESS)
    add_dry_run(parser)
    parser.add_argument("--root", type=Path, default=Path("/"), help=argparse.SUPPRESS)
    parser.set_defaults(output="")


def run(options: argparse.Namespace) -> int:
    """Prepare, resume, cancel, undo or show a trial boot of a new kernel or system."""
    files = SystemFiles(options.root)
    boot = find_boot_folder(options.root)
    if boot is None:
        raise UsageError(
            "a trial boot requires Raspberry Pi firmware, but no Raspberry Pi boot partition is mounted"
        )
    if options.status:
        return _print_status(boot)
    if options.root != Path("/") and (options.reboot or options.resume):
        raise UsageError(
            "--root cannot be combined with --reboot or --resume, which apply only to the running board"
        )
    if options.root == Path("/") and not options.dry_run:
        need_root("node", "try-boot")
    trial = trials.load(boot)
    notes = []
    if options.resume:
        steps = trial_gate.plan_resume(files, boot, health=lambda each: health_problem(files, each))
    elif options.cancel:
        steps = (
            trials.plan_reject(boot, trial, reason="cancelled") if trial and trials.is_pending(boot) else []
        )
    elif options.undo:
        steps = _plan_undo(options, boot)
        notes.append(f"the next boot uses the kernel and cmdline.txt in {boot}, with no automatic fallback")
    else:
        steps = _plan_stage(options, boot)
        notes.append(
            "the new kernel or system is tried at the next boot. To see the result, run: edgekube "
            "node try-boot --status"
        )
        notes.append(
            "after a successful trial boot, the board no longer boots new kernels from apt "
            "automatically. After each kernel upgrade, run: sudo edgekube node try-boot"
        )
    apply_plan(Preparation(steps, notes), options)
    return 0


def _plan_stage(options: argparse.Namespace, boot: Path) -> list[Step]:
    files = SystemFiles(options.root)
    source = options.source or boot
    if options.timeout <= options.settle:
        raise UsageError("--timeout must be longer than --settle")
    trial = trials.Trial(
        slot="slot-b" if trials.default_slot(boot) == "slot-a" else "slot-a",
        timeout_seconds=options.timeout,
        settle_seconds=options.settle,
        is_offline=options.offline,
    )
    if value_of(files.text("/proc/cmdline"), trials.PARAMETER) == trial.slot:
        raise UsageError(
            "the board is already running a trial boot. Reboot, or wait for the result: "
            "edgekube node try-boot --status"
        )
    armed = files.text(f"{running_board.WATCHDOG}/state") == "active"
    stage = trials.plan_stage(boot, source, trial=trial, watchdog=armed and not options.new_root)
    new, old = (
        value_of(trials.new_cmdline(boot, each), "root")
        for each in (source, boot / trials.default_slot(boot))
    )
    if (new != old or options.new_root) and not (
        options.new_root and (options.new_root / "etc/systemd").is_dir()
    ):
        raise UsageError(
            f"the trial boot's health check must be installed in the new root file system (root={new}), but "
            "--new-root is missing or contains no etc/systemd directory. Mount that file system and pass "
            "its mount point with --new-root"
        )
    steps: list[Step] = []
    for root in filter(None, (options.root, options.new_root)):
        for path, content in _units(options, boot).items():
            steps += plan_file(root / path, content)
    return [*steps, *stage, *(trial_gate.plan_attempt(boot, trial) if options.reboot else ())]


def health_problem(files: SystemFiles, trial: trials.Trial) -> str:
    """Return why the updated system is not healthy, or "" if it is."""
    # `edgekube status` only warns of this, but an update must not stop all pods that have a memory limit.
    has_agent = files.exists(str(FOLDER / unit_name("agent")))
    if has_agent and "memory" not in cgroups.controllers(files):
        return "the kernel's memory cgroup is off"
    checks = trial_gate.gate_checks(program(sudo=True), files, is_offline=trial.is_offline)
    return trial_gate.await_health(
        checks, timeout_seconds=trial.timeout_seconds, settle_seconds=trial.settle_seconds
    )


def _plan_undo(options: argparse.Namespace, boot: Path) -> list[Step]:
    units = [options.root / path for path in _units(options, boot)]
    steps = [*trials.plan_undo(boot), *(step for unit in units for step in plan_file(unit, None))]
    return (
        [*steps, remove_empty([boot / catalog.OWN_FOLDER, *(unit.parent for unit in units)])] if steps else []
    )


def _units(options: argparse.Namespace, boot: Path) -> dict[Path, bytes]:
    values = {
        "BOOT": "/" / boot.relative_to(options.root),
        "PROGRAM": shlex.join(program(sudo=True)),
        "SECONDS": round(options.timeout + BOOT_SECONDS),
    }
    return catalog.file_tree("trial", values)


def _print_status(boot: Path) -> int:
    trial = trials.load(boot)
    print(f"Boots from:  {boot / trials.default_slot(boot)}")
    if trial is None or (trial.state == "pending" and not trials.is_pending(boot)):
        print("Last trial:  none")
        return 0
    print(f"Last trial:  {trial.slot} is {trial.state}, attempts: {trial.attempts} of {trials.ATTEMPTS}")
    if trial.reason:
        print(f"Reason:      {trial.reason}")
    return {"good": 0, "bad": 1, "pending": 3}[trial.state]
