"""Prepare the boot partition and system files of a Raspberry Pi.

Start with `card`, which computes the steps of `edgekube node prepare` for an SD card. `running_board` does
the same for a running board. Both read their data from `catalog`, and edit config.txt and the kernel command
line through `boot_files`. `trial` and `trial_gate` implement A/B operating system updates.
"""
