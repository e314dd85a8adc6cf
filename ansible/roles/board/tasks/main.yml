---
- name: Install the package
  edgekube.fleet.package:
    bundle: "{{ edgekube_files }}"
    rollback_timeout: "{{ edgekube_timeout if edgekube_rollback | bool and board_can_be_healthy else 0 }}"
    # In a larger batch, the next task waits for the slowest upload, so the login could come too late.
    require_login: "{{ edgekube_tunnel and ansible_play_batch | length == 1 }}"
  register: board_package
  notify: Remove the package that check mode unpacked
  vars:
    # A stopped server may lack its quorum, and a host that has not joined has no server to reach.
    board_can_be_healthy: "{{ ansible_facts.edgekube.server_is_running if edgekube_is_server else ansible_facts.edgekube.node_of != '' }}"

- name: Wait until the upgrade has succeeded or was rolled back
  edgekube.fleet.upgrade_result:
    timeout: "{{ edgekube_reconnect_seconds }}"
  when: board_package.upgrading | default(false)
  register: board_upgrade
  until: not board_upgrade.awaits_login | default(false)
  retries: 2
  delay: 1
  vars:
    # The tunnel closes when the agent restarts, and stays closed while a faulty version runs.
    # The additional time is for installing the package and for rolling it back on a slow board.
    edgekube_reconnect_seconds: "{{ 2 * edgekube_timeout | int + 1800 }}"

- name: Configure the firmware and the operating system
  edgekube.fleet.prepare:
    program: "{{ board_package.program }}"
    skip: "{{ board_skip }}"
  register: board_prepared
  when: board_prepare | bool

- name: Reboot with the new firmware settings
  ansible.builtin.include_role:
    name: edgekube.fleet.edgekube
    tasks_from: reboot
  when: board_reboot | bool and board_prepared.reboot_required | default(false)
