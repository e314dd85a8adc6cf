# Argo CD's controller and repository server, with their Redis and a git server. The web UI is not started.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: argocd}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: controller, namespace: argocd}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: controller, namespace: argocd}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: controller, namespace: argocd}
spec:
  selector: {matchLabels: {app: controller}}
  template:
    metadata: {labels: {app: controller}}
    spec:
      serviceAccountName: controller
      nodeSelector: {kubernetes.io/hostname: node1}
      containers:
        - name: controller
          image: registry.test/automation:1
          command: [argocd, "--redis=sources:6379", "--repo-server=sources:8081", --persist-resource-health]
          env: [{name: ARGOCD_BINARY_NAME, value: argocd-application-controller}]
          readinessProbe: {httpGet: {path: /healthz, port: 8082}, timeoutSeconds: 5}
---
apiVersion: v1
kind: Service
metadata: {name: sources, namespace: argocd}
spec:
  selector: {app: sources}
  ports: [{name: redis, port: 6379}, {name: repo-server, port: 8081}, {name: git, port: 9418}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: sources, namespace: argocd}
spec:
  selector: {matchLabels: {app: sources}}
  volumeClaimTemplates:
    - metadata: {name: git}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}
  template:
    metadata: {labels: {app: sources}}
    spec:
      nodeSelector: {kubernetes.io/hostname: node1}
      containers:
        - name: git
          image: registry.test/automation:1
          command: [git, daemon, --export-all, --reuseaddr, --base-path=/git]
          volumeMounts: [{name: git, mountPath: /git}]
        - name: redis
          image: registry.test/automation:1
          command: [redis-server, --save, "", --protected-mode, "no"]
        - name: repo-server
          image: registry.test/automation:1
          command: [argocd, "--redis=localhost:6379"]
          env:
            - {name: ARGOCD_BINARY_NAME, value: argocd-repo-server}
            - {name: ARGOCD_GPG_ENABLED, value: "false"}
          readinessProbe: {tcpSocket: {port: 8081}}
