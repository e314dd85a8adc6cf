- hosts: localhost
  gather_facts: false
  vars:
    web: &web {api_version: apps/v1, kind: Deployment, name: web, namespace: default}
    template:
      metadata: {labels: {app: web}}
      spec: {containers: [{name: web, image: "localhost/web:1"}]}
  tasks:
    - name: Create and wait
      kubernetes.core.k8s: &present
        <<: *web
        wait: true
        wait_sleep: 1
        definition: {spec: {selector: {matchLabels: {app: web}}, template: "{{ template }}"}}
    - name: Check that repeating the task changes nothing
      kubernetes.core.k8s: *present
    - name: Scale
      kubernetes.core.k8s_scale: {<<: *web, replicas: 2, wait_sleep: 1, wait_timeout: 120}
    - name: Check that listed pods include their kind
      kubernetes.core.k8s_info: {kind: Pod, namespace: default, label_selectors: [app=web]}
      register: pods
      failed_when: pods.resources | map(attribute='kind') | list != ['Pod', 'Pod']
    - name: Use server-side apply
      kubernetes.core.k8s:
        <<: *web
        apply: true
        server_side_apply: {field_manager: ansible}
        definition: {spec: {revisionHistoryLimit: 10}, metadata: {labels: {by: ansible}}}
    - name: Drain
      kubernetes.core.k8s_drain: {name: pi-1}
    - name: Delete and wait
      kubernetes.core.k8s: {<<: *web, state: absent, wait: true, wait_sleep: 1}
