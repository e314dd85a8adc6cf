# Valid manifests, written the way users typically write them.
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: default, labels: {app: web}}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web, tier: front}}
    spec:
      containers:
        - name: web
          image: localhost/web
          ports: [{containerPort: 80, name: http}, {containerPort: 53, protocol: UDP}]
          env:
            - {name: A, value: b}
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: CPU, valueFrom: {resourceFieldRef: {resource: limits.cpu, divisor: 1m}}}
            - {name: S, valueFrom: {secretKeyRef: {name: s, key: k, optional: true}}}
          envFrom: [{configMapRef: {name: cm}}, {secretRef: {name: s}}]
          resources: {limits: {cpu: 0.5, memory: 128Mi}, requests: {cpu: 100m}}
          livenessProbe: {httpGet: {port: http}, initialDelaySeconds: 3}
          readinessProbe: {exec: {command: [cat, /tmp/x]}}
          startupProbe: {tcpSocket: {port: 80}, failureThreshold: 30}
          lifecycle: {preStop: {httpGet: {port: 80, path: /bye}}}
          volumeMounts:
            - {name: config, mountPath: /etc/web, readOnly: true}
            - {name: data, mountPath: /data, subPath: a/b}
      initContainers: [{name: init, image: "localhost/init:1", command: [sh, -c, "true"]}]
      volumes:
        - {name: config, configMap: {name: cm, items: [{key: a, path: b/c}]}}
        - {name: data, emptyDir: {sizeLimit: 1Gi}}
        - {name: host, hostPath: {path: /var/lib/x}}
        - {name: secret, secret: {secretName: s}}
        - {name: nothing}
        - name: all
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
              - downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: one, namespace: default, annotations: {a.b/C: "x y"}}
spec:
  replicas: 0
  strategy: {type: Recreate}
  revisionHistoryLimit: 0
  selector:
    matchExpressions: [{key: app, operator: In, values: [one, two]}, {key: old, operator: DoesNotExist}]
  template:
    metadata: {labels: {app: two}}
    spec:
      hostNetwork: true
      serviceAccountName: robot
      securityContext: {runAsUser: 0, fsGroup: 5, seccompProfile: {type: RuntimeDefault}, sysctls: [{name: a.b, value: '1'}]}
      tolerations: [{operator: Exists}, {key: a, value: b, effect: NoExecute, tolerationSeconds: 5}]
      nodeSelector: {kubernetes.io/arch: arm64}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{matchExpressions: [{key: disk, operator: In, values: [ssd]}, {key: n, operator: Gt, values: ["3"]}]}]
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 100, podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: two}}}}
      topologySpreadConstraints:
        - {maxSkew: 1, topologyKey: zone, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: two}}}
      containers:
        - {name: a, image: "registry.local:5000/a/b:latest", ports: [{containerPort: 9100}]}
        - {name: b, image: "x@sha256:0000", securityContext: {privileged: true}}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata: {generateName: web-, name: web-1, namespace: default, ownerReferences: [{apiVersion: apps/v1, kind: Deployment, name: web, uid: u1, controller: true}]}
spec:
  selector: {matchLabels: {app: web, pod-template-hash: x}}
  template:
    metadata: {labels: {app: web, pod-template-hash: x}}
    spec: {containers: [{name: web, image: localhost/web:1}]}
---
apiVersion: v1
kind: Pod
metadata: {name: bare, namespace: default, finalizers: [example.com/wait]}
spec:
  hostNetwork: true
  restartPolicy: OnFailure
  terminationGracePeriodSeconds: 0
  containers:
    - {name: a, image: "localhost/a:1", ports: [{containerPort: 80}], resources: {limits: {cpu: "1", example.com/gpu: 2}}}
  ephemeralContainers: []
---
apiVersion: v1
kind: Pod
metadata: {name: dns, namespace: default}
spec:
  dnsPolicy: None
  dnsConfig: {nameservers: [10.0.0.1], searches: [a.b]}
  hostAliases: [{ip: 127.0.0.1, hostnames: [x]}]
  initContainers: [{name: side, image: "localhost/s:1", restartPolicy: Always, livenessProbe: {grpc: {port: 1}}}]
  containers: [{name: a, image: localhost/a}]
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: default}
spec: {selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: many, namespace: default}
spec:
  type: NodePort
  sessionAffinity: ClientIP
  ports: [{name: http, port: 80, targetPort: http, nodePort: 30080}, {name: dns, port: 80, protocol: UDP}]
---
apiVersion: v1
kind: Service
metadata: {name: headless, namespace: default}
spec: {clusterIP: None, selector: {app: db}}
---
apiVersion: v1
kind: Service
metadata: {name: alias, namespace: default}
spec: {type: ExternalName, externalName: example.com}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: cm, namespace: default}
data: {a.b: c, empty: ""}
binaryData: {x: aGk=}
---
apiVersion: v1
kind: Secret
metadata: {name: s, namespace: default}
stringData: {k: hello}
data: {k: b2xk, other: aGk=}
---
apiVersion: v1
kind: Secret
metadata: {name: tls, namespace: default}
type: kubernetes.io/tls
data: {tls.crt: "", tls.key: ""}
---
apiVersion: v1
kind: Namespace
metadata: {name: team-a, labels: {who: me}}
---
apiVersion: v1
kind: Node
metadata: {name: pi-1, labels: {kubernetes.io/hostname: pi-1}}
spec: {podCIDR: 10.42.1.0/24, podCIDRs: [10.42.1.0/24], taints: [{key: a, effect: NoSchedule}]}
status: {capacity: {cpu: 4, memory: 8000000Ki}, conditions: [{type: Ready, status: "True"}]}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: robot, namespace: default}
---
apiVersion: v1
kind: Endpoints
metadata: {name: web, namespace: default}
subsets: [{addresses: [{ip: 10.0.0.1}], ports: [{port: 80}]}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: web-x, namespace: default}
addressType: IPv4
endpoints: [{addresses: [10.0.0.1], conditions: {ready: true}}]
ports: [{port: 80}]
---
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {name: l, namespace: default}
spec: {holderIdentity: a, leaseDurationSeconds: 40, renewTime: "2024-01-02T03:04:05.000000Z"}
---
apiVersion: v1
kind: Event
metadata: {name: e, namespace: default}
involvedObject: {kind: Pod, name: a, namespace: default}
reason: Started
message: hello
count: 1
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: pv}
spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, hostPath: {path: /data}, storageClassName: ""}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: pvc, namespace: default}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, storageClassName: ""}
