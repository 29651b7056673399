# Settings shared by all Trunkline nodes.
apiVersion: apps/v1
kind: any
metadata: { name: any }
spec:
  template:
    spec:
      # No preStop hook is needed. On SIGTERM, a node reports that it is not ready, and gives requests in flight 10 s to
      # finish (node.drain-timeout). A store then closes its database.
      terminationGracePeriodSeconds: 30
      containers:
        - name: node
          image: trunkline
          env:
            - name: TRUNKLINE_NODE__NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: TRUNKLINE_NODE__DATACENTER
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['datacenter']" } }
          ports:
            - { name: admin, containerPort: 7120 }
          # The kubelet's probes are plaintext, which nodes allow for health checks only.
          # A node responds once its database is open. A store may first have to replay 512 MiB of log.
          startupProbe: { grpc: { service: alive }, periodSeconds: 5, timeoutSeconds: 3, failureThreshold: 120 }
          # Checks only that the process responds, regardless of its peers.
          livenessProbe: { grpc: { service: alive }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6 }
          # Checks that the node can serve requests.
          readinessProbe: { periodSeconds: 5, timeoutSeconds: 3 }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/trunkline, readOnly: true }
            # Without subPath, so that the files follow changes of the Secrets.
            - { name: certs, mountPath: /etc/trunkline-certs, readOnly: true }
