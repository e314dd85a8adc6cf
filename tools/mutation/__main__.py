"""Run the mutation suite. It fails if a mutant survives that survivors.toml does not record."""

import argparse
import math
import multiprocessing
import re
import sys
import tempfile
import tomllib
from functools import partial
from pathlib import Path

import pytest

from tools.mutation.mutants import MutatingImporter, Switches
from tools.mutation.runner import Runner

AREAS = Path(__file__).with_name("areas.toml")
SURVIVORS = Path(__file__).with_name("survivors.toml")
HEADER = (
    "# The fingerprints of the known survivors. To see them, run: python -m tools.mutation --recheck MODULE\n"
)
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


def record(path: Path, fingerprints: set[str]) -> None:
    """Replace the recorded survivors of one module."""
    recorded = tomllib.loads(SURVIVORS.read_text()) | {str(path): " ".join(sorted(fingerprints))}
    lines = (
        f'"{name}" = "{text}"\n' for name, text in sorted(recorded.items()) if text and Path(name).exists()
    )
    SURVIVORS.write_text(HEADER + "".join(lines))


def check_module(runner: Runner, switches: Switches, *, path: Path, options) -> bool:
    """Test the mutants of one module, print the survivors, and return whether all of them are recorded."""
    mutants = {number: mutant for number, mutant in enumerate(switches.mutants) if mutant.path == path}
    recorded = set(tomllib.loads(SURVIVORS.read_text()).get(str(path), "").split())
    recorded &= {mutant.fingerprint for mutant in mutants.values()}
    # A survivor runs every test that reaches it, so repeating the recorded ones would take most of the time.
    survivors = set() if options.recheck else set(recorded)
    for number, mutant in mutants.items():
        is_selected = (mutant.fingerprint in recorded) == options.recheck
        if is_selected and not runner.kills(number, options.quick):
            survivors.add(mutant.fingerprint)
            print(mutant.diff("no test fails" if runner.is_reached(number) else "no test has this case"))
    if options.record:
        record(path, survivors)
    new = survivors - recorded
    has_passed = options.record or not new
    verdict = "PASSED" if has_passed else "FAILED"
    print(f"{verdict} {path}: {len(survivors)} of {len(mutants)} mutants survive, and {len(new)} are new")
    return has_passed


def run_area(paths: list[Path], tests: list[Path], *, options) -> None:
    """Test the mutants of some modules, and exit. This process must not have imported the modules yet."""
    switches = Switches()
    sys.meta_path.insert(0, MutatingImporter(paths, switches))
    passed = []

    def judge(runner: Runner) -> None:
        print()
        passed.extend(path for path in paths if check_module(runner, switches, path=path, options=options))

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
        status = pytest.main([*arguments, *map(str, tests)], [Runner(switches, judge)])
    sys.exit(int(status or passed != paths))


def main() -> None:
    parser = argparse.ArgumentParser(prog="tools.mutation", description=__doc__)
    add = parser.add_argument
    add("files", nargs="?", default="", help="a regular expression for module paths, or the name of an area")
    add("--quick", type=float, default=math.inf, metavar="SECONDS", help="limit the tests of one mutant")
    add("--recheck", action="store_true", help="test the recorded survivors instead of the other mutants")
    add("--record", action="store_true", help="write the survivors to survivors.toml")
    options = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)

    areas = tomllib.loads(AREAS.read_text())
    if options.files in areas:
        areas = {options.files: areas[options.files]}
        options.files = ""
    statuses = {}
    for name, area in areas.items():
        paths = [path for path in expand("edgekube", area["modules"]) if re.search(options.files, str(path))]
        if paths:
            run = partial(run_area, paths, expand("tests", area["tests"]), options=options)
            process = multiprocessing.get_context("fork").Process(target=run)
            process.start()
            process.join()
            statuses[name] = process.exitcode
    if not statuses:
        sys.exit(f"No module in {AREAS} matches {options.files!r}.")
    if failed := [name for name, status in statuses.items() if status]:
        sys.exit(f"These areas failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
