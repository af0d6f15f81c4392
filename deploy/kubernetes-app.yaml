# Runs app.py against a secure cluster. It needs a Secret and a ConfigMap; see docs/operations/deployment.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: shop}
  template:
    metadata:
      labels: {app.kubernetes.io/name: shop}
    spec:
      enableServiceLinks: false # they would add COORD_… variables
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: shop
          image: coord:3.0.0
          command: [python, /srv/shop/app.py]
          env:
            - {name: COORD_ENDPOINTS, value: "file:///run/secrets/shop"}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: user, mountPath: /run/secrets/shop, readOnly: true}
            - {name: code, mountPath: /srv/shop, readOnly: true}
      volumes:
        - name: user
          secret: {secretName: shop}
        - name: code
          configMap: {name: shop-code}
