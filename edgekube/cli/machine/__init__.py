"""Commands that install, run and repair edgekube on the local machine.

`server` and `agent` run the two main processes in the foreground. `install` sets them up as systemd services,
which start through `service`. `up` and `down` start and stop a complete cluster on one machine, and `lab`
simulates several machines. The modules named `*_flags` define options that several commands share.

These modules parse flags and print results. The work itself is done in `edgekube.install`, `edgekube.server`
and `edgekube.agent`. Most commands require Linux and root. Read `up` first.
"""
