---
- name: Send the image archive
  edgekube.fleet.copy:
    src: "{{ edgekube_image.value }}"
    dest: "{{ ansible_facts.edgekube.data_dir }}/agent/imported/"
    mode: "0600"
    directory_mode: "0700"
  register: edgekube_archive
  diff: false

- name: Move the archive to the agent's images folder and record its checksum
  edgekube.fleet.shell:
    cmd: |
      set -e
      archive={{ edgekube_archive.dest | quote }}
      printf '%s  %s\n' {{ edgekube_image.key | quote }} "$archive" | sha256sum --check --quiet --strict
      mkdir -p ../images
      sync "$archive"
      mv "$archive" "../images/edgekube-bundle-$(basename "$archive" .tar).tar"
      touch {{ edgekube_image.key | quote }}
    chdir: "{{ edgekube_archive.dest | dirname }}"
    creates: "{{ edgekube_image.key }}"
  when: not ansible_check_mode
