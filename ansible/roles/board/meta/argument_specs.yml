---
argument_specs:
  main:
    short_description: Install the package, and prepare firmware settings and system
    description: Starts no service. Needs the facts of the playbook C(edgekube.fleet.preflight).
    options:
      board_prepare:
        description: Run C(edgekube board prepare).
        type: bool
        default: true
      board_skip:
        description: Parts of it to leave alone, such as V(journal) or V(zram).
        type: list
        elements: str
        default: []
      board_reboot:
        description: Reboot when the firmware's settings require it.
        type: bool
        default: true
