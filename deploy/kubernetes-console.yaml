# An optional, read-only console. It needs a Secret and a cluster with users; see docs/operations/deployment.md.
apiVersion: v1
kind: Service
metadata:
  name: coord-console
spec:
  selector: {app.kubernetes.io/name: coord-console}
  ports:
    - {name: http, port: 2378, targetPort: http}
---
# kubectl port-forward still works. To admit a proxy, add an ingress rule.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: coord-console
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: coord-console}
  policyTypes: [Ingress]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: coord-console
spec:
  replicas: 1 # sessions are kept in memory
  selector:
    matchLabels: {app.kubernetes.io/name: coord-console}
  template:
    metadata:
      labels: {app.kubernetes.io/name: coord-console}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # they would add COORD_… variables
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: console
          image: coord:3.0.0
          args: [ui, --host=0.0.0.0, --token-file=/run/secrets/console/token]
          env:
            - name: COORD_ENDPOINTS
              value: http://coord-members:2379 # unlike coord, it has addresses without a quorum
          ports:
            - {name: http, containerPort: 2378}
          readinessProbe:
            tcpSocket: {port: http}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: token, mountPath: /run/secrets/console, readOnly: true}
      volumes:
        - name: token
          secret: {secretName: coord-console}
