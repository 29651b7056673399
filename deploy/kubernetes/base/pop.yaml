# Delivers messages.
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: pop }
spec:
  replicas: 2
  selector: { matchLabels: { app.kubernetes.io/name: pop } }
  template:
    metadata: { labels: { app.kubernetes.io/name: pop } }
    spec:
      containers:
        - name: node
          args: [serve, pop, --config, /etc/trunkline/pop.toml]
          env:
            - { name: TRUNKLINE_ADVERTISE__POP, value: "$(TRUNKLINE_NODE__NAME):7103" }
          ports:
            - { name: nodes, containerPort: 7103 }
            - { name: clients, containerPort: 7101 }
          startupProbe: { grpc: { port: 7103 } }
          livenessProbe: { grpc: { port: 7103 } }
          readinessProbe: { grpc: { port: 7101 } }
          resources:
            requests: { cpu: "1", memory: 2Gi }
            limits: { memory: 2Gi }
      volumes:
        - { name: config, configMap: { name: pop } }
        - name: certs
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret: { name: trust }
              - secret: { name: pop-tls, items: [{ key: tls.crt, path: tls.crt }, { key: tls.key, path: tls.key }] }
