---
- name: Install the package
  edgekube.fleet.package:
    bundle: "{{ edgekube_files }}"
    keep_version: "{{ edgekube_is_member }}"
  register: board_package
  notify: Remove the package that check mode unpacked

- name: Report that the host keeps its version
  ansible.builtin.debug:
    msg: "This host keeps version {{ ansible_facts.edgekube.version }}. The bundle has {{ edgekube_files.version }}. See edgekube.fleet.upgrade."
  when: edgekube_is_member and ansible_facts.edgekube.version not in ['', edgekube_files.version]

- name: Install the key that must have signed each upgrade
  when: edgekube_files.keyring != ''
  block:
    - name: Create the key's directory
      edgekube.fleet.file:
        path: /var/lib/edgekube-upgrade
        state: directory
        mode: "0755"

    - name: Send the key
      edgekube.fleet.copy:
        src: "{{ edgekube_files.keyring | expanduser | realpath }}"
        dest: /var/lib/edgekube-upgrade/keyring.gpg
        mode: "0644"
      diff: false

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
