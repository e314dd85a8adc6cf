"""Searches seeds for violations, shrinks the failures, and prints the results.

Each run has its own forked process, so that no run can influence another.
"""

import argparse
import gc
import itertools
import multiprocessing
import os
import resource
import tempfile
import traceback
from collections import Counter
from dataclasses import replace
from multiprocessing.connection import wait
from pathlib import Path

from tests.support.simulation import determinism
from tests.support.simulation.generator import (
    FIRST_HOST_SEED,
    FIRST_VOLUME_SEED,
    generate,
    has_host_changes,
    has_volumes,
)
from tests.support.simulation.host_changes.examples import HOST_EXAMPLES
from tests.support.simulation.runner import Result, simulate
from tests.support.simulation.server import initial_records
from tests.support.simulation.volumes.examples import EXAMPLES

COMMAND = ".venv/bin/python -m tests.support.simulation"
MAX_CPU_SECONDS = 60
HISTORY_LINES = 40
TMPFS = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None


class Simulator:
    def __init__(self, *, jobs):
        self._jobs = jobs
        # The garbage collector would run finalizers at moments that depend on earlier runs.
        gc.disable()
        self._records = determinism.run(initial_records(), 0)
        # This run loads the modules and fills the caches that all forked processes then share.
        first = generate(FIRST_VOLUME_SEED)
        with tempfile.TemporaryDirectory(dir=TMPFS) as folder:
            self._simulate(replace(first, steps=()), folder, is_verbose=False)

    def run(self, scenario, *, is_verbose=False):
        ((_, result),) = self.run_all([scenario], is_verbose=is_verbose)
        return result

    def run_all(self, scenarios, *, is_verbose=False):
        """Yield each scenario with its result, in the order in which they finish."""
        running = {}
        for scenario in scenarios:
            folder = tempfile.TemporaryDirectory(dir=TMPFS)
            reader, writer = multiprocessing.Pipe(duplex=False)
            arguments = (writer, scenario, folder.name, is_verbose)
            process = multiprocessing.get_context("fork").Process(target=self._child, args=arguments)
            process.start()
            writer.close()
            running[reader] = (scenario, process, folder)
            if len(running) == self._jobs:
                yield _collect(running)
        while running:
            yield _collect(running)

    def shrink(self, scenario, name):
        """Remove each step that is not needed to violate the named invariant."""
        for step in reversed(scenario.steps):
            smaller = replace(scenario, steps=tuple(each for each in scenario.steps if each != step))
            if name in self.run(smaller).violations:
                scenario = smaller
        return scenario

    def _child(self, writer, scenario, folder, is_verbose):
        resource.setrlimit(resource.RLIMIT_CPU, (MAX_CPU_SECONDS, MAX_CPU_SECONDS))
        writer.send(self._simulate(scenario, folder, is_verbose=is_verbose))

    def _simulate(self, scenario, folder, *, is_verbose):
        run = simulate(scenario, Path(folder), records=self._records, is_verbose=is_verbose)
        try:
            return determinism.run(run, scenario.seed)
        except Exception:
            return Result(violations={"no_unexpected_exception": (determinism.now(), traceback.format_exc())})


def _collect(running):
    reader = wait(running)[0]
    scenario, process, folder = running.pop(reader)
    with reader, folder:
        try:
            result = reader.recv()
        except EOFError:
            result = Result(
                violations={"run_ends": (0, f"The run died, or used {MAX_CPU_SECONDS} s of CPU.")}
            )
        process.join()
    return scenario, result


def _print_run(scenario, history):
    steps = " ".join(str(step.index) for step in scenario.steps)
    print(f"Replay: {COMMAND} replay {scenario.name or scenario.seed} --steps {steps}")
    print(
        f"{len(scenario.nodes)} nodes {'with' if scenario.has_internet else 'without'} Internet access. "
        f"A broken connection is noticed after {scenario.detection_seconds} s."
    )
    print(*filter(None, (*scenario.apps, scenario.host_policy)), sep="\n")
    for at, text in history:
        print(f"{at:7.1f}  {text}")


def _print_shrunk(simulator, scenario, name):
    scenario = simulator.shrink(scenario, name)
    result = simulator.run(scenario)
    failed_at, message = result.violations[name]
    history = [each for each in result.history if each[0] <= failed_at]
    causes = [each for each in history[:-HISTORY_LINES] if each[1].startswith(("OWNER", "FAULT", "END"))]
    print(f"\nSeed {scenario.seed} violates {name}.")
    _print_run(scenario, [*causes, *history[-HISTORY_LINES:], (failed_at, f"VIOLATION {message}")])


def _scenario(text):
    examples = EXAMPLES | HOST_EXAMPLES
    return replace(examples[text], name=text) if text in examples else generate(int(text))


def _replay(options):
    simulator = Simulator(jobs=1)
    has_failed = False
    for scenario in options.seeds:
        steps = [each for each in scenario.steps if options.steps is None or each.index in options.steps]
        selected = replace(scenario, steps=tuple(steps))
        result = simulator.run(selected, is_verbose=options.verbose)
        has_failed = has_failed or bool(result.violations)
        if options.shrink and result.violations:
            _print_shrunk(simulator, selected, next(iter(result.violations)))
            continue
        violations = [(at, f"VIOLATION {name}: {text}") for name, (at, text) in result.violations.items()]
        _print_run(selected, sorted([*result.history, *violations], key=lambda each: each[0]))
        print(f"Fingerprint: {result.fingerprint}\n")
    return has_failed


def _search(options):
    simulator = Simulator(jobs=options.jobs)
    candidates = (each for each in itertools.count(options.first) if has_volumes(each) or not options.volumes)
    if options.hosts:
        candidates = filter(has_host_changes, itertools.count(max(options.first, FIRST_HOST_SEED)))
    seeds = list(itertools.islice(candidates, options.count))
    counts = Counter()
    failures = {}
    virtual_seconds = 0
    for scenario, result in simulator.run_all(map(generate, seeds)):
        counts += result.counts
        virtual_seconds += result.virtual_seconds
        if options.verbose:
            print(f"Seed {scenario.seed} has the fingerprint {result.fingerprint}.")
        for name, (_, message) in result.violations.items():
            failures.setdefault(name, []).append(scenario.seed)
            print(f"Seed {scenario.seed} violates {name}: {message}", flush=True)
    cpu_seconds = os.times().children_user + os.times().children_system
    for name, failed in failures.items() if options.shrink else ():
        _print_shrunk(simulator, generate(min(failed)), name)
    for group in sorted({group for group, _ in counts}):
        entries = (f"{name} {count}" for (each, name), count in counts.most_common() if each == group)
        print(f"\n{group.capitalize()}s: {', '.join(entries)}")
    print(f"\n{len(set().union(*failures.values()))} of the seeds {seeds[0]} to {seeds[-1]} have failed.")
    for name, failed in sorted(failures.items()):
        print(f"  {name} ({len(failed)}):", *sorted(failed)[:15])
    print(f"Per seed: {cpu_seconds / len(seeds):.2f} s of CPU, {virtual_seconds / len(seeds):.0f} virtual s.")
    if failures:
        print(f"To see a short history, run: {COMMAND} replay --shrink SEED")
    return bool(failures)


def main():
    parser = argparse.ArgumentParser(prog=COMMAND)
    commands = parser.add_subparsers(required=True)
    search = commands.add_parser("search", help="Run consecutive seeds.")
    search.add_argument("first", type=int)
    search.add_argument("count", type=int)
    search.add_argument("--jobs", type=int, default=1, help="The number of parallel runs.")
    search.add_argument("--volumes", action="store_true", help="Skip the seeds without volumes.")
    search.add_argument("--hosts", action="store_true", help="Skip the seeds without host changes.")
    search.add_argument("--shrink", action="store_true", help="Shrink one failure of each invariant.")
    search.add_argument("--verbose", action="store_true", help="Print the fingerprint of each run.")
    search.set_defaults(command=_search)
    replay = commands.add_parser("replay", help="Print the history of seeds.")
    replay.add_argument("seeds", type=_scenario, nargs="+", help="Seeds, or the names of examples.")
    replay.add_argument("--steps", type=int, nargs="*", help="Perform only the steps with these numbers.")
    replay.add_argument(
        "--shrink", action="store_true", help="Remove the steps that a failure does not need."
    )
    replay.add_argument("--verbose", action="store_true", help="Add the logs and the states of the pods.")
    replay.set_defaults(command=_replay)
    options = parser.parse_args()
    return int(options.command(options))
