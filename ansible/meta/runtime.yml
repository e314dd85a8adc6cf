---
requires_ansible: ">=2.19.0"
# Every task that runs on a host uses one of these actions, so that a compromised host cannot set variables.
plugin_routing:
  action:
    board_facts: &untrusted {redirect: edgekube.fleet.untrusted}
    command: *untrusted
    copy: *untrusted
    file: *untrusted
    prepare: *untrusted
    reboot: *untrusted
    services: *untrusted
    shell: *untrusted
    slurp: *untrusted
    systemd_service: *untrusted
    upgrade_plan: *untrusted
    upgrade_result: *untrusted
    wait: *untrusted
