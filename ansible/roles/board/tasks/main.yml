---
- name: Install the package
  edgekube.fleet.package:
    bundle: "{{ edgekube_files }}"
  register: board_package
  notify: Remove the package that check mode unpacked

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
