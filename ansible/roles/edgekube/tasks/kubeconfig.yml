---
- name: Read the administrator's kubeconfig
  edgekube.fleet.slurp:
    src: "{{ edgekube_own_environment.KUBECONFIG }}"
  register: edgekube_admin
  no_log: true

- name: Add the context to the kubeconfig of the control node
  edgekube.fleet.command:
    argv: >-
      {{ [edgekube_program, 'user', 'kubeconfig', '--from=-', '--server', edgekube_url, '--name', edgekube_context]
         + (['--into', kubeconfig | expanduser | realpath] if kubeconfig is defined else ['--merge'])
         + (['--dry-run'] if ansible_check_mode else []) }}
    stdin: "{{ edgekube_admin.content | b64decode }}"
  delegate_to: localhost
  vars:
    ansible_become: false
  check_mode: false
  register: edgekube_merge
  changed_when: "' written to ' in edgekube_merge.stdout"
  failed_when: false
  no_log: true

- name: Report the result of the kubeconfig update
  ansible.builtin.debug:
    msg: "{{ edgekube_merge.stdout_lines + edgekube_merge.stderr_lines }}"
  failed_when: edgekube_merge.rc != 0
