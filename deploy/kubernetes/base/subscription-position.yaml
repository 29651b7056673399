# Stores the acknowledgements of each subscription.
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: subscription-position }
spec:
  replicas: 3
  selector: { matchLabels: { app.kubernetes.io/name: subscription-position } }
  template:
    metadata: { labels: { app.kubernetes.io/name: subscription-position } }
    spec:
      affinity:
        podAntiAffinity:
          # Two voters on the same machine would fail together.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: { app.kubernetes.io/name: subscription-position } }
      containers:
        - name: node
          args: [serve, subscription-position, --config, /etc/trunkline/subscription-position.toml]
          env:
            - { name: TRUNKLINE_ADVERTISE__SUBSCRIPTION_POSITION, value: "$(TRUNKLINE_NODE__NAME):7105" }
          ports:
            - { name: nodes, containerPort: 7105 }
          startupProbe: { grpc: { port: 7105 } }
          livenessProbe: { grpc: { port: 7105 } }
          readinessProbe: { grpc: { port: 7105 } }
          resources:
            requests: { cpu: "1", memory: 3Gi }
            limits: { memory: 3Gi }
          volumeMounts:
            - { name: data, mountPath: /var/lib/trunkline }
      volumes:
        - { name: config, configMap: { name: subscription-position } }
        - name: certs
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret: { name: trust }
              - secret: { name: subscription-position-tls, items: [{ key: tls.crt, path: tls.crt }, { key: tls.key, path: tls.key }] }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        # Defined in ../settings.
        storageClassName: trunkline
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 20Gi } }
