"""Install and configure edgekube on a machine or an SD card.

Each operation first builds a plan, which is a list of steps that lead from the current state to the desired
state. The CLI then shows the plan as a diff or applies it.

Start with `steps`, which defines the steps and the undo log. `install` computes the steps that write the
settings file (`settings`) and the systemd units (`units`). `fixes` repairs problems that `edgekube status`
finds, and `bundle` builds bundles for installing without a network. The `firmware` subpackage edits the boot
partition of a Raspberry Pi.

The script `upgrade.sh` installs another version and rolls it back if it fails. The `local` subpackage
implements `edgekube up`, and inspects and removes the installation on this machine.
"""
