# The Services that nodes and clients connect to.

# The entry point for all clients and operators.
apiVersion: v1
kind: Service
metadata: { name: edge, labels: { reached-from: everywhere } }
spec:
  type: LoadBalancer
  loadBalancerSourceRanges: [NETWORK]
  ports:
    - { name: clients, port: 7101, targetPort: clients }
    - { name: admin, port: 7120, targetPort: operators }
  selector: { app.kubernetes.io/name: edge }
---
# The edge proxy discovers all these pods and runs its own health checks.
apiVersion: v1
kind: Service
metadata: { name: push }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: clients, port: 7101 }]
  selector: { app.kubernetes.io/name: push }
---
apiVersion: v1
kind: Service
metadata: { name: pop }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: clients, port: 7101 }]
  selector: { app.kubernetes.io/name: pop }
---
apiVersion: v1
kind: Service
metadata: { name: message-id }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: admin, port: 7120 }]
  selector: { app.kubernetes.io/name: message-id }
---
# All nodes, for monitoring.
apiVersion: v1
kind: Service
metadata: { name: nodes, labels: { scraped: "yes" } }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: admin, port: 7120, targetPort: admin }]
  selector: { app.kubernetes.io/part-of: trunkline }
