apiVersion: edgekube.io/v1
kind: RolloutPolicy
metadata:
  name: careful
spec:
  waves:
    - name: canary
      nodeSelector:
        matchLabels: {ring: canary}
  soakSeconds: 10
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: settings-shop1
  annotations: {edgekube.io/overrides: settings, edgekube.io/for-site: shop1}
data:
  CURRENCY: CHF
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: settings-shop3
  annotations: {edgekube.io/overrides: settings, edgekube.io/for-site: shop3}
data:
  CURRENCY: DKK
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: till
  annotations:
    edgekube.io/rollout-policy: careful
spec:
  selector:
    matchLabels: {app: till}
  template:
    metadata:
      labels: {app: till}
    spec:
      nodeSelector: {role: shop}
      containers:
        - name: till
          image: till:1
          envFrom:
            - configMapRef: {name: settings}
            - secretRef: {name: login}
          ports:
            - {containerPort: 8080, hostPort: 8080}
          readinessProbe:
            httpGet: {port: 8080}
            periodSeconds: 2
            timeoutSeconds: 10
