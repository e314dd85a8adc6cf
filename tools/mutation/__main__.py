"""Run the mutation suite. It fails if a module has more surviving mutants than survivors.toml records."""

import argparse
import math
import multiprocessing
import os
import re
import sys
import tempfile
import time
import tomllib
from functools import partial
from pathlib import Path

import pytest

from tools.mutation.mutants import MutatingImporter, Switches
from tools.mutation.runner import Runner

AREAS = Path(__file__).with_name("areas.toml")
SURVIVORS = Path(__file__).with_name("survivors.toml")
FAST_TESTS = "not extended and not e2e and not root"
# These tests would start an etcd for each mutant.
WITHOUT_ETCD = "not (test_store.py and etcd)"


def expand(folder: str, patterns: list[str]) -> list[Path]:
    paths = []
    for pattern in patterns:
        matches = sorted(Path(folder).glob(pattern))
        if not matches:
            sys.exit(f"{AREAS}: nothing matches {folder}/{pattern}")
        paths += [path for path in matches if path.name != "__init__.py"]
    return paths


def count_survivors(runner: Runner, switches: Switches, *, path: Path, seconds: float, options) -> int | None:
    """Print a module's survivors and return their number. Return None if the time ran out."""
    skipped = set(options.resume.read_text().splitlines()) if options.resume.exists() else set()
    survivors = 0
    for number, mutant in enumerate(switches.mutants):
        if mutant.path != path:
            continue
        key = repr((str(path), mutant.line, mutant.after))
        if key in skipped:
            continue
        if time.monotonic() > options.deadline:
            return None
        if runner.kills(number, seconds):
            with options.resume.open("a") as killed:
                print(key, file=killed)
        else:
            survivors += 1
            print(mutant.diff("no test fails" if runner.is_reached(number) else "no test has this case"))
    return survivors


def run_area(paths: list[Path], tests: list[Path], *, seconds: float, options) -> None:
    """Test the mutants of some modules, and exit. This process must not have imported the modules yet."""
    switches = Switches()
    sys.meta_path.insert(0, MutatingImporter(paths, switches))
    passed = []

    def judge(runner: Runner) -> None:
        print()
        for path in paths:
            survivors = count_survivors(runner, switches, path=path, seconds=seconds, options=options)
            if survivors is None:
                print(f"NOT REACHED {path}")
                continue
            recorded = tomllib.loads(SURVIVORS.read_text())
            if options.record:
                recorded[str(path)] = survivors
                SURVIVORS.write_text(
                    "".join(f'"{name}" = {count}\n' for name, count in sorted(recorded.items()))
                )
            allowed = recorded.get(str(path), 0)
            total = sum(mutant.path == path for mutant in switches.mutants)
            if survivors <= allowed:
                passed.append(path)
            verdict = "PASSED" if path in passed else "FAILED"
            print(f"{verdict} {path}: {survivors} of {total} mutants survived, {allowed} are recorded")

    with tempfile.TemporaryDirectory() as folder:
        arguments = [
            "--quiet",
            "--tb=short",
            "-p",
            "no:cacheprovider",
            f"--basetemp={folder}/t",
            "-m",
            FAST_TESTS,
            "-k",
            WITHOUT_ETCD,
        ]
        status = pytest.main(
            [*arguments, *map(str, tests)], [Runner(switches, judge, deadline=options.deadline)]
        )
    sys.exit(int(status or passed != paths))


def main() -> None:
    parser = argparse.ArgumentParser(prog="tools.mutation", description=__doc__)
    add = parser.add_argument
    add("files", nargs="?", default="", help="a regular expression for module paths, or the name of an area")
    add("--minutes", type=float, default=30, help="stop after this time, and list the remaining modules")
    add("--quick", type=float, default=math.inf, metavar="SECONDS", help="limit the tests of one mutant")
    add(
        "--resume",
        type=Path,
        default=os.devnull,
        metavar="FILE",
        help="list killed mutants here, and skip them",
    )
    add("--record", action="store_true", help="write the numbers of survivors to survivors.toml")
    options = parser.parse_args()
    options.deadline = time.monotonic() + options.minutes * 60
    sys.stdout.reconfigure(line_buffering=True)

    areas = tomllib.loads(AREAS.read_text())
    if options.files in areas:
        areas = {options.files: areas[options.files]}
        options.files = ""
    statuses = {}
    for name, area in areas.items():
        paths = [path for path in expand("edgekube", area["modules"]) if re.search(options.files, str(path))]
        if paths:
            seconds = min(options.quick, area.get("seconds_per_mutant", math.inf))
            run = partial(run_area, paths, expand("tests", area["tests"]), seconds=seconds, options=options)
            process = multiprocessing.get_context("fork").Process(target=run)
            process.start()
            process.join()
            statuses[name] = process.exitcode
    if not statuses:
        sys.exit(f"No module in {AREAS} matches {options.files!r}.")
    if failed := [name for name, status in statuses.items() if status]:
        sys.exit(f"These areas failed or were not finished: {', '.join(failed)}")


if __name__ == "__main__":
    main()
