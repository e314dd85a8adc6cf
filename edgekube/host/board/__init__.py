"""Inspect the machine that edgekube runs on, including its hardware, resource usage and health.

Start with `base`, which defines the `Board` interface. `linux` implements it by reading /proc, /sys and /etc
through `system_files`, so that tests can substitute the files of another machine. The agent uses the results
for the Node's status, labels and metrics.

`preflight` lists the checks in the `checks` subpackage, which the agent and the CLI run. `health` reads
voltage, temperature and disk wear, and `peripherals` finds the devices that pods can request.
"""
