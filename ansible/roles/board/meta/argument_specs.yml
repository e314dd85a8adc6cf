---
argument_specs:
  main:
    short_description: Install the package, and configure the firmware and the operating system
    description: This role starts no service. It requires the facts that the playbook C(edgekube.fleet.preflight) gathers.
    options:
      board_prepare:
        description: Run C(edgekube node prepare).
        type: bool
        default: true
      board_skip:
        description: The parts of C(edgekube node prepare) to skip, such as V(journal) or V(zram).
        type: list
        elements: str
        default: []
      board_reboot:
        description: Reboot when the firmware's settings require it.
        type: bool
        default: true
