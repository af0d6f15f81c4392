# Three members. Clients in the same namespace use http://coord:2379. See docs/operations/deployment.md.
apiVersion: v1
kind: Service
metadata:
  name: coord
spec:
  selector: {app.kubernetes.io/name: coord}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
apiVersion: v1
kind: Service
metadata:
  name: coord-members
spec:
  clusterIP: None
  publishNotReadyAddresses: true # members become ready only after they have found each other
  selector: {app.kubernetes.io/name: coord}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: coord
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {app.kubernetes.io/name: coord}
---
# Whoever reaches the peer port can act as a member.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: coord
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: coord}
  ingress:
    - ports: [{port: peer}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: coord}
    - ports: [{port: client}]
      from:
        - podSelector: {}
    - ports: [{port: metrics}] # a flood here delays the probes
      from:
        - podSelector: {}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring} # the namespace of your Prometheus
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: coord
spec:
  serviceName: coord-members
  replicas: 3 # as many as in ETCD_INITIAL_CLUSTER
  podManagementPolicy: Parallel # the first member cannot become ready alone
  # With Parallel, a rolling update would stop a member while another is down, whatever the disruption budget says.
  # Evict the pods instead; see "Restart or upgrade the members" in the guide. The null removes a default of Kubernetes.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  minReadySeconds: 10
  selector:
    matchLabels: {app.kubernetes.io/name: coord}
  template:
    metadata:
      labels: {app.kubernetes.io/name: coord}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # they would add COORD_… and ETCD_… variables
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: coord}
      containers:
        - name: coord
          image: coord:3.0.0
          env:
            - name: ETCD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            - name: DOMAIN
              value: coord-members.$(NAMESPACE).svc.cluster.local
            - name: ETCD_ADVERTISE_CLIENT_URLS
              value: http://$(ETCD_NAME).$(DOMAIN):2379
            - name: ETCD_INSECURE # only the network policy protects the members
              value: "true"
            - name: ETCD_LISTEN_PEER_URLS
              value: http://0.0.0.0:2380
            - name: ETCD_INITIAL_ADVERTISE_PEER_URLS
              value: http://$(ETCD_NAME).$(DOMAIN):2380
            - name: ETCD_INITIAL_CLUSTER
              value: "coord-0=http://coord-0.$(DOMAIN):2380,\
                coord-1=http://coord-1.$(DOMAIN):2380,\
                coord-2=http://coord-2.$(DOMAIN):2380"
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          startupProbe: # half an hour: a large database takes long to load
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 360
          livenessProbe: # passes without a majority, because a restart would not help then
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 3
          resources: # no limit for the CPU: a throttled leader misses its heartbeats
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/coord}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 8Gi}
