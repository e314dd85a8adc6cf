---
- name: Discard facts that the hosts have supplied before
  ansible.builtin.meta: clear_facts

- name: Gather facts
  edgekube.fleet.board_facts:

- name: Undo the changes that edgekube made
  when: ansible_facts.edgekube.version != ''
  block:
    - name: Restore the firmware and operating system settings
      edgekube.fleet.prepare:
        state: absent

    - name: Remove pods, services and data
      edgekube.fleet.services:
        state: absent
      when: not edgekube_tunnel | default(false)

- name: Purge the packages
  edgekube.fleet.package:
    state: absent
  when: reset_packages | bool
  # Through the tunnel, this task only lists the packages for the next one.
  check_mode: "{{ ansible_check_mode or edgekube_tunnel | default(false) }}"
  register: reset_purged

# The removal ends the tunnel, so it runs in its own unit. The delay lets this task return on all hosts first.
- name: Start the removal on a host that is reached through its agent
  edgekube.fleet.command:
    argv: "{{ ['systemd-run', '--unit=remove-edgekube', '--collect', 'sh', '-ec', reset_script, 'sh'] + reset_names }}"
  vars:
    reset_names: "{{ (reset_purged.diff.before | default('')).split() }}"
    reset_script: |
      sleep 10
      edgekube uninstall --yes
      [ -z "$*" ] || DEBIAN_FRONTEND=noninteractive apt-get --yes -oDPkg::Lock::Timeout=300 purge "$@"
  when: edgekube_tunnel | default(false)
  changed_when: true
