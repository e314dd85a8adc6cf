---
- name: Send the image archive
  edgekube.fleet.copy:
    src: "{{ edgekube_image.value }}"
    dest: "{{ ansible_facts.edgekube.data_dir }}/agent/imported/"
    mode: "0600"
    directory_mode: "0700"
  register: edgekube_archive
  diff: false

- name: Import the archive and keep only its checksum
  edgekube.fleet.shell:
    cmd: |
      set -e
      edgekube image import {{ edgekube_archive.dest | quote }} --other-architecture=skip \
        --data-dir {{ ansible_facts.edgekube.data_dir | quote }}
      rm {{ edgekube_archive.dest | quote }}
      touch {{ edgekube_image.key | quote }}
    chdir: "{{ edgekube_archive.dest | dirname }}"
    creates: "{{ edgekube_image.key }}"
  when: not ansible_check_mode
