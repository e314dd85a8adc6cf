"""`edgekube board try`: boot a new kernel or system once, and keep it only if the node is healthy on it."""

import argparse
import os
import shlex
from pathlib import Path

from edgekube.board.boot_folder import find_boot_folder
from edgekube.board.system_files import SystemFiles
from edgekube.cli.board.prepare import carry_out
from edgekube.cli.hints import program
from edgekube.cli.machine.host import need_root
from edgekube.cli.parsing import UsageError, timeout
from edgekube.provision.firmware import catalog, running, trial_gate
from edgekube.provision.firmware import trial as trials
from edgekube.provision.firmware.preparation import Preparation, remove_empty
from edgekube.provision.firmware.text import value_of
from edgekube.provision.steps import Step, plan_file

BOOT_SECONDS = 180
"""What the deadline allows beyond the health gate's time-out, for the boot before it."""


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    default = trials.Trial(slot="slot-a")
    parser.add_argument(
        "source",
        nargs="?",
        type=Path,
        metavar="DIR",
        help="with a kernel, initramfs, device trees, overlays/ or cmdline.txt; what it lacks stays as it is. "
        "Default: the top of the boot partition, where apt puts them",
    )
    parser.add_argument("--reboot", action="store_true", help="try it now; default: at the next boot")
    parser.add_argument(
        "--timeout",
        type=timeout,
        default=default.timeout_seconds,
        metavar="DURATION",
        help="how long the new system may take to become healthy; default: 10m",
    )
    parser.add_argument(
        "--settle",
        type=timeout,
        default=default.settle_seconds,
        metavar="DURATION",
        help="how long it must stay healthy; default: 30s",
    )
    parser.add_argument(
        "--new-root", type=Path, metavar="DIR", help="where the new cmdline.txt's root= is mounted"
    )
    actions = parser.add_mutually_exclusive_group()
    actions.add_argument(
        "--status", action="store_true", help="show the last trial; exit code 1: bad, 3: pending"
    )
    actions.add_argument("--cancel", action="store_true", help="drop the pending trial")
    actions.add_argument(
        "--undo", action="store_true", help="remove the slots, and boot what apt installs again"
    )
    actions.add_argument("--resume", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--dry-run", action="store_true", help="print a diff and change nothing")
    parser.add_argument("--root", type=Path, default=Path("/"), help=argparse.SUPPRESS)
    parser.set_defaults(output="")


def run(options: argparse.Namespace) -> int:
    """Stage, resume, cancel or show a trial."""
    files = SystemFiles(options.root)
    boot = find_boot_folder(options.root)
    if boot is None:
        raise UsageError(
            "tryboot needs the firmware of a Raspberry Pi, and no boot partition of one is mounted here"
        )
    if options.status:
        return _print_status(boot)
    if options.root != Path("/") and (options.reboot or options.resume):
        raise UsageError("--root: only the running board can be rebooted")
    if options.root == Path("/") and not options.dry_run:
        need_root("board", "try")
    trial = trials.load(boot)
    notes = []
    if options.resume:
        own = [(str(each),) for each in files.glob(trial_gate.OWN_CHECKS) if os.access(each, os.X_OK)]
        checks = [(*program(sudo=True), "status", "--local"), *own]
        steps = trial_gate.plan_resume(files, boot, health=lambda each: trial_gate.await_health(each, checks))
    elif options.cancel:
        steps = (
            trials.plan_reject(boot, trial, reason="cancelled") if trial and trials.is_pending(boot) else []
        )
    elif options.undo:
        steps = _plan_undo(options, boot)
        notes.append(f"the next boot takes the kernel and cmdline.txt in {boot}, without a way back")
    else:
        steps = _plan_stage(options, boot)
        notes.append("it is tried at the next boot; for the result: edgekube board try --status")
        notes.append(
            "once it is kept, kernels that apt installs are booted only after: sudo edgekube board try"
        )
    carry_out(Preparation(steps, notes), options)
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
    )
    if value_of(files.text("/proc/cmdline"), trials.PARAMETER) == trial.slot:
        raise UsageError(
            "this boot is a trial itself; wait for its result, or reboot: edgekube board try --status"
        )
    armed = files.text(f"{running.WATCHDOG}/state") == "active"
    stage = trials.plan_stage(boot, source, trial=trial, watchdog=armed and not options.new_root)
    new, old = (
        value_of(trials.new_cmdline(boot, each), "root")
        for each in (source, boot / trials.default_slot(boot))
    )
    if (new != old or options.new_root) and not (
        options.new_root and (options.new_root / "etc/systemd").is_dir()
    ):
        raise UsageError(
            f"the health gate must be put into root={new}: mount it, and name the folder by --new-root"
        )
    steps: list[Step] = []
    for root in filter(None, (options.root, options.new_root)):
        for path, content in _units(options, boot).items():
            steps += plan_file(root / path, content)
    return [*steps, *stage, *(trial_gate.plan_attempt(boot, trial) if options.reboot else ())]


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
