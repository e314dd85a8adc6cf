"""The individual preflight checks, grouped by subject.

Each check takes a `CheckInputs` and yields a `PreflightFailure` for each problem, with a suggested fix. Start
with `edgekube.host.board.preflight`, which lists the checks and decides when they run.
"""
