---
- name: Remove the package that check mode unpacked
  edgekube.fleet.file:
    path: "{{ board_package.unpacked }}"
    state: absent
  when: board_package.unpacked is defined
  check_mode: false
  changed_when: false
  diff: false
