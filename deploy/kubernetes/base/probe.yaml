# Measures the SLOs through the client addresses. Its status page is at / on its admin port.
apiVersion: apps/v1
kind: Deployment
metadata: { name: probe }
spec:
  replicas: 1
  # Two probes in one datacenter would consume each other's messages.
  strategy: { type: Recreate }
  selector: { matchLabels: { app.kubernetes.io/name: probe } }
  template:
    metadata: { labels: { app.kubernetes.io/name: probe } }
    spec:
      containers:
        - name: node
          args: [serve, probe, --config, /etc/trunkline/probe.toml]
          env:
            - { name: ADDRESS, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: TRUNKLINE_ADVERTISE__PROBE, value: "$(ADDRESS):7108" }
          ports:
            - { name: nodes, containerPort: 7108 }
          startupProbe: { grpc: { port: 7108 } }
          livenessProbe: { grpc: { port: 7108 } }
          readinessProbe: { grpc: { port: 7108 } }
          resources:
            requests: { cpu: 250m, memory: 512Mi }
            limits: { memory: 512Mi }
      volumes:
        - { name: config, configMap: { name: probe } }
        - name: certs
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret: { name: trust }
              - secret: { name: probe-tls, items: [{ key: tls.crt, path: tls.crt }, { key: tls.key, path: tls.key }] }
              - secret: { name: probe-token }
