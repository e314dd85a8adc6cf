"""`edgekube board prepare`: a card in a laptop, many cards one after the other, or the running board."""

import argparse
import contextlib
import json
import sys
import time
from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path

from edgekube.board.boot_folder import is_boot_folder
from edgekube.board.system_files import SystemFiles
from edgekube.cli.board import card_flags
from edgekube.cli.parsing import UsageError
from edgekube.provision.firmware import card, catalog, running
from edgekube.provision.firmware.preparation import Preparation

POLL_SECONDS = 0.3


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.add_argument(
        "boot",
        nargs="?",
        type=Path,
        metavar="BOOT",
        help="where the boot partition of a flashed card is mounted; without it: this running board",
    )
    features = catalog.features()
    parts = [running.FIRMWARE, *running.PARTS]
    parser.add_argument(
        "--features",
        type=lambda text: _some_of(text, features),
        metavar="LIST",
        help=f"what to switch on in config.txt: {','.join(features)}; default: as the last time",
    )
    parser.add_argument(
        "--skip",
        type=lambda text: _some_of(text, parts),
        default=(),
        metavar="LIST",
        help=f"what to leave as it is: {','.join(parts)}",
    )
    parser.add_argument("--dry-run", action="store_true", help="print a diff and change nothing")
    parser.add_argument("--undo", action="store_true", help="restore the files as they were")
    parser.add_argument("-o", "--output", choices=["json"], help="print the result for programs")
    parser.add_argument(
        "--root", type=Path, metavar="DIR", help="prepare the system that is mounted there: files only"
    )
    card_flags.add(parser)


def run(options: argparse.Namespace) -> int:
    """Prepare cards or this board."""
    if options.boot is None:
        _prepare_board(options)
    elif options.root or running.FIRMWARE in options.skip:
        raise UsageError("--root and --skip firmware are not for a card's boot partition")
    elif options.undo:
        carry_out(card.plan_card_undo(options.boot), options)
    else:
        _prepare_cards(options)
    return 0


def carry_out(plan: Preparation, options: argparse.Namespace) -> None:
    """Apply a plan and print each step, or only print its diff."""
    for step in plan.steps:
        if not options.output:
            print((options.dry_run and step.diff().rstrip("\n")) or step.summary, flush=True)
        if not options.dry_run:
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
        print("it takes effect after a reboot; then see: sudo edgekube board check")


def _prepare_board(options: argparse.Namespace) -> None:
    if flags := card_flags.given(options):
        raise UsageError(
            f"{flags[0]} is for a card: name its boot partition. On a running board: sudo edgekube install"
        )
    if not sys.platform.startswith("linux"):
        raise UsageError("name the card's boot partition, such as /Volumes/bootfs or E:\\")
    if not options.root and not options.dry_run:
        from edgekube.cli.machine.host import need_root  # noqa: PLC0415 - Linux only

        need_root("board", "prepare")
    root = options.root or Path("/")
    if options.undo:
        carry_out(running.plan_board_undo(root), options)
        return
    carry_out(running.plan_board(root, features=options.features, skip=options.skip), options)
    if not options.output and not options.dry_run and (note := running.watchdog_note(SystemFiles(root))):
        print(f"note: {note}")


def _prepare_cards(options: argparse.Namespace) -> None:
    boot = options.boot
    done = list[str]()
    catalog.layout_of(boot)
    left = card_flags.names_of(options) or [card.name_on(boot)]
    settings = card_flags.settings_of(options)
    try:
        while left:
            if done:
                _say(f"put in the card for {left[0]} (Ctrl-C ends)")
                _await_next_card(boot, done)
            # A card from an interrupted run keeps its name.
            name = card.name_on(boot) if card.name_on(boot) in left else left[0]
            carry_out(card.plan_card(boot, replace(settings, name=name), now=int(time.time())), options)
            if options.dry_run:
                return
            left.remove(name)
            done.append(name)
            _say(f"{name or 'the card'} is prepared; eject {boot}")
    finally:
        if done and left:
            _say(f"to go on: --name {' '.join(left)}")


def _await_next_card(boot: Path, done: Collection[str]) -> None:
    # Twice in a row: a card that is being pulled has lost its name and still seems to be there.
    sightings = 0
    while sightings < 2:
        time.sleep(POLL_SECONDS)
        previous = sightings
        sightings = 0
        with contextlib.suppress(OSError):
            if is_boot_folder(boot) and card.name_on(boot) not in done:
                sightings = previous + 1


def _say(text: str) -> None:
    sys.stdout.flush()
    print(text, file=sys.stderr, flush=True)


def _some_of(text: str, known: Sequence[str]) -> tuple[str, ...]:
    names = tuple(filter(None, text.split(",")))
    for name in names:
        if name not in known:
            raise argparse.ArgumentTypeError(f"{name!r} is not one of {', '.join(known)}")
    return names
