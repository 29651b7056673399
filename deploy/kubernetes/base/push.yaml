# Accepts pushes. These pods need no stable names.
apiVersion: apps/v1
kind: Deployment
metadata: { name: push }
spec:
  replicas: 2
  selector: { matchLabels: { app.kubernetes.io/name: push } }
  template:
    metadata: { labels: { app.kubernetes.io/name: push } }
    spec:
      containers:
        - name: node
          args: [serve, push, --config, /etc/trunkline/push.toml]
          env:
            - { name: ADDRESS, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: TRUNKLINE_ADVERTISE__PUSH, value: "$(ADDRESS):7102" }
          ports:
            - { name: nodes, containerPort: 7102 }
            - { name: clients, containerPort: 7101 }
          startupProbe: { grpc: { port: 7102 } }
          livenessProbe: { grpc: { port: 7102 } }
          readinessProbe: { grpc: { port: 7101 } }
          resources:
            requests: { cpu: "1", memory: 1Gi }
            limits: { memory: 1Gi }
      volumes:
        - { name: config, configMap: { name: push } }
        - name: certs
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret: { name: trust }
              - secret: { name: push-tls, items: [{ key: tls.crt, path: tls.crt }, { key: tls.key, path: tls.key }] }
