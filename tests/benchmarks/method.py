"""The method that the benchmarks share: alternating runs, medians, and a comparison with an earlier commit.

A benchmark defines one function for each column of its table and passes them to `compare`. Each run is a new
process that executes the benchmark's script again, so no run inherits the heap or the caches of another.
A benchmark whose rows need different setups passes one function for each setup to `compare_parts` instead.

Two environment variables apply to every benchmark:

- RUNS is the number of runs for each column.
- PREVIOUS is the commit to compare with, or `none`. The default is HEAD~1. Only the edgekube package comes
  from that commit. The benchmark and all libraries come from the working tree.
"""

import json
import os
import platform
import re
import signal
import statistics
import subprocess
import sys
import sysconfig
import tempfile
import venv
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil

from tests.support.paths import REPO_ROOT

EDGEKUBE = (sys.executable, "-m", "edgekube.cli.main")
"""The command that starts the edgekube that this run measures."""
RESULTS = REPO_ROOT / "build/benchmarks"
ASSIGNMENT_VARIABLE = "EDGEKUBE_BENCHMARK_RUN"

Measure = Callable[[], Mapping[str, float]]
"""Performs one run, and returns the value of each row. A row's title includes its unit."""
Samples = Mapping[str, Mapping[str, Sequence[float]]]
"""The values of all runs, by column and then by row."""


class RunFailed(Exception):
    """The process of a run has exited with an error."""


def compare(
    columns: Mapping[str, Measure],
    *,
    previous: Measure | None = None,
    reference: str | None = None,
    runs: int = 3,
    name: str | None = None,
    concurrently: bool = False,
) -> dict[str, dict[str, float]]:
    """Measure each column several times, print the table, and save it in build/benchmarks.

    The columns alternate, so that a change in the machine's speed affects all of them alike.

    Args:
        columns: The function for each column title.
        previous: The function for an additional column, which runs with the commit PREVIOUS.
        reference: The title of the column by which the other columns are divided.
        runs: The number of runs if RUNS is not set.
        name: The name of the table. The default is the script's name. A script that prints several tables
            must give each its own name.
        concurrently: Start all runs at once. This suits long measurements of idle systems.

    Returns:
        The medians, by column and then by row. In a run's process, the result is empty for the tables that
        precede its own.
    """
    name = name or Path(sys.argv[0]).stem
    if _perform_assigned_run(name, lambda column: columns.get(column, previous)):
        return {}

    runs = run_count(runs)
    heading = _heading(name, runs)
    with _previous_python(is_needed=previous is not None) as earlier:
        pythons = dict.fromkeys(columns, sys.executable) | earlier
        order = [*pythons] * runs
        samples = {column: {} for column in pythons}
        for batch in [order] if concurrently else [[column] for column in order]:
            with ExitStack() as stack:
                started = [stack.enter_context(_run(pythons[each], name, each, title=each)) for each in batch]
                for column, wait in zip(batch, started, strict=True):
                    _add_rows(samples[column], wait())

    _report(name, heading, format_samples(samples, reference))
    return {
        column: {row: statistics.median(values) for row, values in rows.items()}
        for column, rows in samples.items()
    }


def compare_parts(parts: Mapping[str, Measure], *, background: Collection[str] = ()) -> None:
    """Measure each part with the working tree and with the commit PREVIOUS, and print one table with ratios.

    Both versions of a part run at the same time, so the parts must not measure durations. A part that fails
    leaves its cells empty, and the benchmark exits with an error after it has printed the other rows.

    Args:
        parts: The function for each part's name, in the order of the table.
        background: The parts that mostly wait. They run while the others run one after another.
    """
    name = Path(sys.argv[0]).stem
    if _perform_assigned_run(name, parts.get):
        return

    runs = run_count(1)
    heading = _heading(name, runs)
    failures = []
    with _previous_python(is_needed=True) as earlier:
        pythons = {"edgekube": sys.executable} | earlier
        results = {column: {part: {} for part in parts} for column in pythons}

        @contextmanager
        def running(part: str) -> Iterator[None]:
            with ExitStack() as stack:
                started = [
                    stack.enter_context(_run(python, name, part, title=f"{part} with {column}"))
                    for column, python in pythons.items()
                ]
                yield
                for column, wait in zip(pythons, started, strict=True):
                    try:
                        rows = wait()
                    except RunFailed as error:
                        failures.append(str(error))
                    else:
                        print(f"Result of {part} with {column}: {rows}", file=sys.stderr, flush=True)
                        _add_rows(results[column][part], rows)

        for _ in range(runs):
            with ExitStack() as waiting:
                for part in sorted(parts, key=lambda each: each not in background):
                    if part in background:
                        waiting.enter_context(running(part))
                    else:
                        with running(part):
                            pass

    samples = {
        column: {row: values for rows in by_part.values() for row, values in rows.items()}
        for column, by_part in results.items()
    }
    _report(name, heading, "\n\n".join([format_samples(samples, next(iter(earlier), None)), *failures]))
    if failures:
        sys.exit("The table is incomplete.")


def run_count(default: int = 3) -> int:
    """Return the number of runs for each column."""
    return int(os.environ.get("RUNS") or default)


def format_samples(samples: Samples, reference: str | None) -> str:
    """Return a Markdown table with each cell's median, its range, and its ratio to the column `reference`."""

    def cell(column: str, row: str) -> str:
        values = samples[column].get(row)
        if not values:
            return ""
        median = statistics.median(values)
        text = format_number(median)
        if min(values) != max(values):
            text += f" ({format_number(min(values))} to {format_number(max(values))})"
        divisor = statistics.median(samples[reference].get(row, [0])) if reference else 0
        if divisor and column != reference:
            text += f", ratio {median / divisor:.2f}"
        return text

    rows = dict.fromkeys(row for column in samples.values() for row in column)
    return format_table(
        ["Measurement", *samples], ([row, *(cell(column, row) for column in samples)] for row in rows)
    )


def format_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table whose columns are also aligned in a terminal."""
    lines = [header, *rows]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])
    return "\n".join(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines)


def format_number(value: float) -> str:
    """Round a number to three significant digits, but keep all digits before the decimal point."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def busy_cores() -> float:
    """Return the number of cores that other programs keep busy, measured for one second.

    The load average is not suitable, because it includes the benchmark's own work of the last minutes.
    """
    return sum(psutil.cpu_percent(interval=1, percpu=True)) / 100


def describe_machine() -> str:
    """Describe the processor and the operating system in one line."""
    model = re.search(r"^(?:model name|Model)\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    system = platform.freedesktop_os_release()["PRETTY_NAME"]
    cgroups = 2 if Path("/sys/fs/cgroup/cgroup.controllers").exists() else 1
    return (
        f"{model[1] if model else 'Unknown processor'} ({platform.machine()}, {os.cpu_count()} cores), "
        f"{system}, Linux {platform.release().partition('-')[0]} with cgroup v{cgroups}, "
        f"Python {platform.python_version()}"
    )


def _perform_assigned_run(name: str, find: Callable[[str], Measure]) -> bool:
    """Perform this process's run and exit if it belongs to the table `name`.

    Returns:
        True in the process of another table's run, and False in the main process.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("The benchmark was terminated."))
    if ASSIGNMENT_VARIABLE not in os.environ:
        return False
    table, key, result = json.loads(os.environ[ASSIGNMENT_VARIABLE])
    if table != name:
        return True
    Path(result).write_text(json.dumps(find(key)()))
    sys.exit()


def _add_rows(samples: dict[str, list[float]], rows: Mapping[str, float]) -> None:
    for row, value in rows.items():
        samples.setdefault(row, []).append(value)


def _heading(name: str, runs: int) -> str:
    return f"{name}: median (minimum to maximum) of {runs} runs, {busy_cores():.1f} cores busy before"


def _report(name: str, heading: str, table: str) -> None:
    report = f"{heading}\n{describe_machine()}\n\n{table}\n"
    print(f"\n{report}", flush=True)
    RESULTS.mkdir(parents=True, exist_ok=True)
    (RESULTS / f"{name}.md").write_text(report)


@contextmanager
def _previous_python(*, is_needed: bool) -> Iterator[dict[str, str]]:
    """Prepare both versions. Yield the Python of the commit PREVIOUS by its column title, if there is one."""
    with tempfile.TemporaryDirectory(prefix="ekb-", dir="/var/tmp") as temporary:
        folder = Path(temporary)
        # Helper programs that run as other users must be able to read the earlier commit.
        folder.chmod(0o755)
        _compile(REPO_ROOT / "edgekube")
        commit = os.environ.get("PREVIOUS") or "HEAD~1"
        if is_needed and commit != "none":
            yield {f"commit {_git('rev-parse', '--short', commit)}": _install_commit(commit, folder)}
        else:
            yield {}


@contextmanager
def _run(python: str, table: str, key: str, *, title: str):
    """Start one run, and yield a function that waits for it and returns its result."""
    print(f"Measuring {title}", file=sys.stderr, flush=True)
    with tempfile.NamedTemporaryFile("r") as result:
        environment = os.environ | {ASSIGNMENT_VARIABLE: json.dumps([table, key, result.name])}
        if python != sys.executable:
            # This variable would take precedence over the earlier commit's package.
            environment.pop("PYTHONPATH", None)
        command = [python, Path(sys.argv[0]).absolute(), *sys.argv[1:]]
        # `python -m` imports from the working directory, so that must not be the clone. The separate session
        # keeps Ctrl-C from interrupting the run a second time while it cleans up.
        with subprocess.Popen(command, cwd="/", env=environment, start_new_session=True) as process:

            def wait() -> dict[str, float]:
                if process.wait():
                    raise RunFailed(f"A run of {title} failed with exit code {process.returncode}.")
                return json.load(result)

            try:
                yield wait
            finally:
                process.terminate()
                process.wait()


def _install_commit(commit: str, folder: Path) -> str:
    """Create a virtual environment with the edgekube package of a commit, and return its Python."""
    source = folder / "source"
    source.mkdir()
    _git("archive", f"--output={folder}/source.tar", commit, "edgekube", "firmware_config")
    subprocess.run(["tar", "--extract", "--file", folder / "source.tar", "--directory", source], check=True)
    _compile(source)
    venv.create(folder / "venv", symlinks=True)
    packages = sysconfig.get_path("purelib", "venv", {"base": folder / "venv"})
    search_path = (source, sysconfig.get_path("purelib"), REPO_ROOT)
    Path(packages, "benchmark.pth").write_text("".join(f"{each}\n" for each in search_path))
    # The helpers of the end-to-end tests expect these programs next to Python.
    programs = folder / "venv/bin"
    (programs / "kubectl").symlink_to(Path(sys.executable).with_name("kubectl"))
    (programs / "edgekube").write_text(f'#!/bin/sh\nexec {programs}/python -m edgekube.cli.main "$@"\n')
    (programs / "edgekube").chmod(0o755)
    return str(programs / "python")


def _compile(folder: Path) -> None:
    """Compile all modules now, because a process that compiles them is slower and keeps more memory."""
    subprocess.run([sys.executable, "-m", "compileall", "-q", "-j0", folder], check=True)


def _git(*arguments: str) -> str:
    return subprocess.check_output(["git", "-C", REPO_ROOT, *arguments], text=True).strip()
