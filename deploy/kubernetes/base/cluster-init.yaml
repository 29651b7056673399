# Waits until the nodes of all datacenters respond, and initializes the cluster. It is idempotent, so every datacenter
# runs it. It is the only pod that has the operator certificate.
apiVersion: batch/v1
kind: Job
metadata: { name: cluster-init }
spec:
  backoffLimit: 100
  # A Job cannot be changed, so it must be gone before the next upgrade.
  ttlSecondsAfterFinished: 60
  template:
    metadata: { labels: { app.kubernetes.io/name: cluster-init } }
    spec:
      restartPolicy: OnFailure
      containers:
        - name: cluster-init
          image: trunkline
          args: [cluster, init, --map, /etc/trunkline/map-full.toml, --timeout, 10m]
          env:
            - { name: TRUNKLINE_CA, value: /etc/trunkline-certs/ca.pem }
            - { name: TRUNKLINE_CERT, value: /etc/trunkline-certs/tls.crt }
            - { name: TRUNKLINE_CERT_KEY, value: /etc/trunkline-certs/tls.key }
          resources:
            requests: { cpu: 100m, memory: 256Mi }
            limits: { memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/trunkline, readOnly: true }
            - { name: certs, mountPath: /etc/trunkline-certs, readOnly: true }
      volumes:
        - { name: config, configMap: { name: message-id } }
        - name: certs
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret: { name: trust }
              - secret: { name: operator-tls, items: [{ key: tls.crt, path: tls.crt }, { key: tls.key, path: tls.key }] }
