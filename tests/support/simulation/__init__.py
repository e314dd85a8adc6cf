"""A seeded simulation of a whole cluster, which searches for broken promises.

`generator` turns a seed into a `scenario`: a fleet, its apps, and a list of steps. Each step is one of the
owner's `actions` or one of the `faults`. `runner` performs the steps in a `world`, whose `server` and `nodes`
run the real code. The fake machines record what each container received and how it behaved (`versions`), and
`invariants` checks these records as the time passes. `search` runs many seeds and shrinks the failures.
`volumes` adds the steps and the invariants for local-path volumes, and `host_changes` for the machines.

Read `runner` first. A new action, fault or invariant is one decorated function in its module.
Run `python -m tests.support.simulation --help` for the commands.
"""
