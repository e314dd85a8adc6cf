"""The individual preflight checks, grouped by subject.

Each check takes a `CheckInputs` and yields a `Problem` for each fault that it finds. Start with
`edgekube.host.board.preflight`, which lists the checks and decides when they run.
"""
