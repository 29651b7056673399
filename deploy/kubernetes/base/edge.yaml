# HAProxy gives the datacenter's clients one address. It discovers push and pop nodes by DNS and checks their health.
apiVersion: apps/v1
kind: Deployment
metadata: { name: edge }
spec:
  replicas: 2
  selector: { matchLabels: { app.kubernetes.io/name: edge } }
  template:
    metadata: { labels: { app.kubernetes.io/name: edge } }
    spec:
      # Calls in flight have 20 s to finish (deploy/edge).
      terminationGracePeriodSeconds: 45
      containers:
        - name: edge
          image: trunkline-edge
          env:
            - { name: NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: DATACENTER, valueFrom: { fieldRef: { fieldPath: "metadata.labels['datacenter']" } } }
            - { name: PUSH, value: "$(DATACENTER)-push.$(NAMESPACE).svc.cluster.local" }
            - { name: POP, value: "$(DATACENTER)-pop.$(NAMESPACE).svc.cluster.local" }
            - { name: MESSAGE_ID, value: "$(DATACENTER)-message-id.$(NAMESPACE).svc.cluster.local" }
          ports:
            - { name: clients, containerPort: 7101 }
            # Not named `admin`, because Prometheus scrapes the ports of that name.
            - { name: operators, containerPort: 7120 }
            - { name: health, containerPort: 7121 }
          livenessProbe: { tcpSocket: { port: health }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6 }
          readinessProbe: { httpGet: { path: /health, port: health }, periodSeconds: 5, timeoutSeconds: 3 }
          # Waits until new connections are no longer routed to this pod.
          lifecycle: { preStop: { exec: { command: [sleep, "10"] } } }
          resources:
            requests: { cpu: "1", memory: 512Mi }
            limits: { memory: 512Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/trunkline, readOnly: true }
            # Without subPath, so that the files follow changes of the Secrets.
            - { name: certs, mountPath: /etc/trunkline-certs, readOnly: true }
      volumes:
        - { name: config, configMap: { name: edge } }
        - name: certs
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret: { name: trust }
              - secret: { name: edge-tls, items: [{ key: tls.crt, path: tls.crt }, { key: tls.key, path: tls.key }] }
