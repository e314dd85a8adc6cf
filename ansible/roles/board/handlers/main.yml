---
- name: Remove the package that check mode unpacked
  ansible.builtin.file:
    path: "{{ board_package.unpacked }}"
    state: absent
  when: board_package.unpacked is defined
  check_mode: false
  changed_when: false
  diff: false
