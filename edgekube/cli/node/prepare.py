"""Implement `edgekube node prepare`, which configures SD cards or the running board.

Several SD cards can be prepared one after the other in the same card reader.
"""

import argparse
import contextlib
import json
import sys
import time
from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path

from edgekube.cli.node import card_flags
from edgekube.cli.output import add_json_output
from edgekube.cli.parsing import UsageError, add_dry_run, add_root, describe
from edgekube.cli.progress import Progress
from edgekube.host.board.boot_folder import is_boot_folder
from edgekube.host.board.system_files import SystemFiles
from edgekube.install.firmware import card, catalog, running_board, wifi
from edgekube.install.firmware.preparation import Preparation

POLL_SECONDS = 0.3


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The command writes the boot settings that containers need, and settings that protect the SD card. On
        a card, it can also set the name, SSH keys and Wi-Fi, and install edgekube at the first boot.
        Preparing a card also works on macOS and Windows.
        """,
        examples="""
        # Prepare the board that runs this command
        sudo edgekube node prepare

        # Prepare a card that joins the cluster at its first boot
        edgekube node prepare /media/pi/bootfs --name pi2 --token-file token --bundle dist/bundle

        # Show what would change on a card
        edgekube node prepare /media/pi/bootfs --dry-run
        """,
    )
    parser.add_argument(
        "boot",
        nargs="?",
        type=Path,
        metavar="BOOT",
        help=(
            "the mount point of a flashed SD card's boot partition (default: prepare the board that "
            "runs this command)"
        ),
    )
    features = catalog.features()
    parts = [running_board.FIRMWARE, *running_board.PARTS, wifi.PART]
    parser.add_argument(
        "--features",
        type=lambda text: _parse_choices(text, features),
        metavar="LIST",
        help=(
            "the features to enable in config.txt, as a comma-separated list of: "
            f"{', '.join(features)} (default: the features from the previous run)"
        ),
    )
    parser.add_argument(
        "--skip",
        type=lambda text: _parse_choices(text, parts),
        default=(),
        metavar="LIST",
        help=f"a comma-separated list of the parts to skip: {', '.join(parts)} (default: none)",
    )
    add_dry_run(parser)
    parser.add_argument(
        "--undo",
        action="store_true",
        help="undo the preparation by restoring the files that this command changed",
    )
    add_json_output(parser)
    add_root(parser)
    card_flags.add(parser)


def run(options: argparse.Namespace) -> None:
    """Prepare one or more SD cards, or the running board."""
    if options.boot is None:
        _prepare_board(options)
    elif options.root or running_board.FIRMWARE in options.skip:
        raise UsageError(
            "the options `--root` and `--skip firmware` cannot be used with an SD card's boot partition"
        )
    elif options.undo:
        apply_plan(card.plan_card_undo(options.boot), options)
    else:
        _prepare_cards(options)


def apply_plan(plan: Preparation, options: argparse.Namespace) -> None:
    """Apply the planned changes to an SD card or board, and print each step.

    In a dry run, only print the diff.
    """
    for step in plan.steps:
        if not options.output:
            print((options.dry_run and step.diff().rstrip("\n")) or step.summary, flush=True)
        if not options.dry_run:
            with Progress(step.summary):
                step.apply()
    if options.output:
        result = {
            "changed": bool(plan.steps),
            "steps": [step.summary for step in plan.steps],
            "diff": "".join(step.diff() for step in plan.steps),
            "notes": plan.notes,
            "reboot_required": plan.reboot_required,
        }
        print(json.dumps(result), flush=True)
        return
    for note in plan.notes:
        print(f"note: {note}")
    if not plan.steps or options.dry_run:
        print("nothing was changed (dry run)" if plan.steps else "nothing to change")
    if plan.reboot_required and not options.dry_run:
        print("The changes take effect after a reboot. To verify them, run: sudo edgekube status --local")


def _prepare_board(options: argparse.Namespace) -> None:
    if flags := card_flags.flags_used(options):
        raise UsageError(
            f"{flags[0]} applies only to an SD card, so specify the SD card's boot partition. To "
            "set up a running board, use: sudo edgekube install"
        )
    if not sys.platform.startswith("linux"):
        raise UsageError("specify the SD card's boot partition, such as /Volumes/bootfs or E:\\")
    if not options.root and not options.dry_run:
        from edgekube.cli.machine.host import need_root  # noqa: PLC0415 - Linux only

        need_root("node", "prepare")
    root = options.root or Path("/")
    if options.undo:
        apply_plan(running_board.plan_board_undo(root), options)
        return
    apply_plan(running_board.plan_board(root, features=options.features, skip=options.skip), options)
    if (
        not options.output
        and not options.dry_run
        and (note := running_board.watchdog_note(SystemFiles(root)))
    ):
        print(f"note: {note}")


def _prepare_cards(options: argparse.Namespace) -> None:
    boot = options.boot
    done = list[str]()
    catalog.layout_of(boot)
    remaining = card_flags.node_names(options) or [card.name_on(boot)]
    settings = card_flags.card_settings(options)
    try:
        while remaining:
            if done:
                _print_progress(f"insert the SD card for {remaining[0]} (press Ctrl-C to stop)")
                _await_next_card(boot, done)
            # A card from an interrupted run keeps its name.
            name = card.name_on(boot) if card.name_on(boot) in remaining else remaining[0]
            apply_plan(card.plan_card(boot, replace(settings, name=name), now=int(time.time())), options)
            if options.dry_run:
                return
            remaining.remove(name)
            done.append(name)
            _print_progress(f"{name or 'the SD card'} is prepared. You can eject {boot}")
    finally:
        if done and remaining:
            _print_progress(f"to continue later, run the command again with: --name {' '.join(remaining)}")


def _await_next_card(boot: Path, done: Collection[str]) -> None:
    # Require two detections in a row. A card that is being removed can still appear mounted while its name is
    # already unreadable.
    detections = 0
    while detections < 2:
        time.sleep(POLL_SECONDS)
        previous = detections
        detections = 0
        with contextlib.suppress(OSError):
            if is_boot_folder(boot) and card.name_on(boot) not in done:
                detections = previous + 1


def _print_progress(text: str) -> None:
    sys.stdout.flush()
    print(text, file=sys.stderr, flush=True)


def _parse_choices(text: str, known: Sequence[str]) -> tuple[str, ...]:
    names = tuple(filter(None, text.split(",")))
    for name in names:
        if name not in known:
            raise argparse.ArgumentTypeError(f"{name!r} is not one of {', '.join(known)}")
    return names
