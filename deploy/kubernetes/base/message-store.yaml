# Stores the messages. `make plan` calculates the number and size of stores for a load.
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: message-store }
spec:
  replicas: 2
  selector: { matchLabels: { app.kubernetes.io/name: message-store } }
  template:
    metadata: { labels: { app.kubernetes.io/name: message-store } }
    spec:
      affinity:
        podAntiAffinity:
          # Any two stores of a datacenter may have the two copies of a message.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: { app.kubernetes.io/name: message-store } }
      containers:
        - name: node
          args: [serve, message-store, --config, /etc/trunkline/message-store.toml]
          env:
            - { name: TRUNKLINE_ADVERTISE__MESSAGE_STORE, value: "$(TRUNKLINE_NODE__NAME):7106" }
          ports:
            - { name: nodes, containerPort: 7106 }
          startupProbe: { grpc: { port: 7106 } }
          livenessProbe: { grpc: { port: 7106 } }
          readinessProbe: { grpc: { port: 7106 } }
          resources:
            requests: { cpu: "1", memory: 6Gi }
            limits: { memory: 6Gi }
          volumeMounts:
            - { name: data, mountPath: /var/lib/trunkline }
      volumes:
        - { name: config, configMap: { name: message-store } }
        - name: certs
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret: { name: trust }
              - secret: { name: message-store-tls, items: [{ key: tls.crt, path: tls.crt }, { key: tls.key, path: tls.key }] }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        # Defined in ../settings.
        storageClassName: trunkline
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 500Gi } }
