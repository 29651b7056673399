# Assigns message IDs and stores the cluster map.
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: message-id }
spec:
  replicas: 3
  selector: { matchLabels: { app.kubernetes.io/name: message-id } }
  template:
    metadata: { labels: { app.kubernetes.io/name: message-id } }
    spec:
      affinity:
        podAntiAffinity:
          # Two voters on the same machine would fail together.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: { app.kubernetes.io/name: message-id } }
      containers:
        - name: node
          args: [serve, message-id, --config, /etc/trunkline/message-id.toml]
          env:
            - { name: TRUNKLINE_ADVERTISE__MESSAGE_ID, value: "$(TRUNKLINE_NODE__NAME):7104" }
          ports:
            - { name: nodes, containerPort: 7104 }
          startupProbe: { grpc: { port: 7104 } }
          livenessProbe: { grpc: { port: 7104 } }
          readinessProbe: { grpc: { port: 7104 } }
          resources:
            requests: { cpu: "1", memory: 3Gi }
            limits: { memory: 3Gi }
          volumeMounts:
            - { name: data, mountPath: /var/lib/trunkline }
      volumes:
        - { name: config, configMap: { name: message-id } }
        - name: certs
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret: { name: trust }
              - secret: { name: message-id-tls, items: [{ key: tls.crt, path: tls.crt }, { key: tls.key, path: tls.key }] }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        # Defined in ../settings.
        storageClassName: trunkline
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 20Gi } }
