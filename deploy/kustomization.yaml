# The members of kubernetes.yaml with the files of `coord cluster init`: kubectl apply -k deploy
# It needs a Secret for each member; see docs/operations/deployment.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [kubernetes.yaml]
patches:
  - target: {kind: StatefulSet, name: coord}
    # The pods share one template, so the volume has all three folders, and each pod mounts only its own.
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: ETCD_CONFIG_FILE, value: /etc/coord/server.yaml}
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: {name: members, mountPath: /etc/coord, subPathExpr: $(ETCD_NAME), readOnly: true}
      - op: add
        path: /spec/template/spec/volumes
        value:
          - name: members
            projected:
              sources:
                - secret:
                    name: coord-0
                    items:
                      - {key: server.yaml, path: coord-0/server.yaml}
                      - {key: tls.key, path: coord-0/tls.key}
                      - {key: tls.crt, path: coord-0/tls.crt}
                      - {key: ca.crt, path: coord-0/ca.crt}
                      - {key: users-ca.crt, path: coord-0/users-ca.crt}
                - secret:
                    name: coord-1
                    items:
                      - {key: server.yaml, path: coord-1/server.yaml}
                      - {key: tls.key, path: coord-1/tls.key}
                      - {key: tls.crt, path: coord-1/tls.crt}
                      - {key: ca.crt, path: coord-1/ca.crt}
                      - {key: users-ca.crt, path: coord-1/users-ca.crt}
                - secret:
                    name: coord-2
                    items:
                      - {key: server.yaml, path: coord-2/server.yaml}
                      - {key: tls.key, path: coord-2/tls.key}
                      - {key: tls.crt, path: coord-2/tls.crt}
                      - {key: ca.crt, path: coord-2/ca.crt}
                      - {key: users-ca.crt, path: coord-2/users-ca.crt}
