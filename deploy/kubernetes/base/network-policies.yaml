# Traffic is denied unless a policy below allows it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: nothing }
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: dns }
spec:
  podSelector: {}
  policyTypes: [Egress]
  egress:
    - ports: [{ protocol: UDP, port: 53 }, { protocol: TCP, port: 53 }]
---
# Traffic between nodes, including those of other datacenters.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: nodes }
spec:
  podSelector:
    matchExpressions: [{ key: app.kubernetes.io/name, operator: NotIn, values: [edge] }]
  policyTypes: [Ingress, Egress]
  ingress:
    - from: [{ podSelector: {} }, { ipBlock: { cidr: NETWORK } }]
      ports: [{ port: 7102, endPort: 7108 }]
  egress:
    - to: [{ podSelector: {} }, { ipBlock: { cidr: NETWORK } }]
      ports: [{ port: 7102, endPort: 7108 }]
---
# The probe connects to the client address of every datacenter.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: probe }
spec:
  podSelector: { matchLabels: { app.kubernetes.io/name: probe } }
  policyTypes: [Egress]
  egress:
    - to: [{ podSelector: { matchLabels: { app.kubernetes.io/name: edge } } }, { ipBlock: { cidr: NETWORK } }]
      ports: [{ port: 7101 }]
---
# Clients and operators connect through the edge proxy.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: clients }
spec:
  podSelector: { matchLabels: { app.kubernetes.io/name: edge } }
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{ port: clients }, { port: operators }]
  egress:
    - to: [{ podSelector: { matchExpressions: [{ key: app.kubernetes.io/name, operator: In, values: [push, pop] }] } }]
      ports: [{ port: clients }, { port: admin }]
    - to: [{ podSelector: { matchLabels: { app.kubernetes.io/name: message-id } } }]
      ports: [{ port: admin }]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: from-edge }
spec:
  podSelector:
    matchExpressions: [{ key: app.kubernetes.io/name, operator: In, values: [push, pop] }]
  policyTypes: [Ingress]
  ingress:
    - from: [{ podSelector: { matchLabels: { app.kubernetes.io/name: edge } } }]
      ports: [{ port: clients }, { port: admin }]
---
# The edge proxy passes admin connections through to the message-id nodes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: admin }
spec:
  podSelector: { matchLabels: { app.kubernetes.io/name: message-id } }
  policyTypes: [Ingress]
  ingress:
    - from: [{ podSelector: { matchLabels: { app.kubernetes.io/name: edge } } }]
      ports: [{ port: admin }]
