"""Carries upgrades, settings, network profiles and security updates from the cluster to its machines.

1. `edgekube node upgrade` and `edgekube node config` add a change to the DaemonSet that `manifests` builds.
2. A staged rollout replaces its pods in waves. Each pod runs `carrier.sh` from the installed package.
3. That script runs `edgekube.cli.machine.host_change`, which takes the next step that `plan` selects.
4. `upgrade.sh` makes the change, and undoes it unless the machine stays healthy.

Read `edgekube.api.edge.host_changes` first, and then `plan`.
"""
