# One Service per node that is addressed by name. It includes pods that are not ready, because nodes wait for each other.
# Within this datacenter, the name resolves to the pod. For other datacenters, see docs/operations/kubernetes.md.
apiVersion: v1
kind: Service
metadata: { name: pop-1, labels: { reached-from: everywhere } }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: nodes, port: 7103 }]
  selector: { app.kubernetes.io/name: pop, apps.kubernetes.io/pod-index: "1" }
---
apiVersion: v1
kind: Service
metadata: { name: pop-2, labels: { reached-from: everywhere } }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: nodes, port: 7103 }]
  selector: { app.kubernetes.io/name: pop, apps.kubernetes.io/pod-index: "2" }
---
apiVersion: v1
kind: Service
metadata: { name: message-id-1, labels: { reached-from: everywhere } }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: nodes, port: 7104 }]
  selector: { app.kubernetes.io/name: message-id, apps.kubernetes.io/pod-index: "1" }
---
apiVersion: v1
kind: Service
metadata: { name: message-id-2, labels: { reached-from: everywhere } }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: nodes, port: 7104 }]
  selector: { app.kubernetes.io/name: message-id, apps.kubernetes.io/pod-index: "2" }
---
apiVersion: v1
kind: Service
metadata: { name: message-id-3, labels: { reached-from: everywhere } }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: nodes, port: 7104 }]
  selector: { app.kubernetes.io/name: message-id, apps.kubernetes.io/pod-index: "3" }
---
apiVersion: v1
kind: Service
metadata: { name: subscription-position-1, labels: { reached-from: everywhere } }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: nodes, port: 7105 }]
  selector: { app.kubernetes.io/name: subscription-position, apps.kubernetes.io/pod-index: "1" }
---
apiVersion: v1
kind: Service
metadata: { name: subscription-position-2, labels: { reached-from: everywhere } }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: nodes, port: 7105 }]
  selector: { app.kubernetes.io/name: subscription-position, apps.kubernetes.io/pod-index: "2" }
---
apiVersion: v1
kind: Service
metadata: { name: subscription-position-3, labels: { reached-from: everywhere } }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: nodes, port: 7105 }]
  selector: { app.kubernetes.io/name: subscription-position, apps.kubernetes.io/pod-index: "3" }
---
apiVersion: v1
kind: Service
metadata: { name: message-store-1, labels: { reached-from: everywhere } }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: nodes, port: 7106 }]
  selector: { app.kubernetes.io/name: message-store, apps.kubernetes.io/pod-index: "1" }
---
apiVersion: v1
kind: Service
metadata: { name: message-store-2, labels: { reached-from: everywhere } }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: nodes, port: 7106 }]
  selector: { app.kubernetes.io/name: message-store, apps.kubernetes.io/pod-index: "2" }
