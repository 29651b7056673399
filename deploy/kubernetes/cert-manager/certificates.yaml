# The certificates of `trunkline certs init`, issued by cert-manager. A node's DNS names state its cluster and its role.
# ca.pem stays in the Secret `trust`, because the ca.crt of cert-manager cannot hold two CAs during a rotation.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: { name: ca, namespace: trunkline }
spec: { ca: { secretName: ca } }
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: { name: push, namespace: trunkline }
spec:
  secretName: push-tls
  commonName: push
  dnsNames: [node.trunkline.trunkline.internal, push.trunkline.trunkline.internal]
  usages: [digital signature, server auth, client auth]
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: { name: pop, namespace: trunkline }
spec:
  secretName: pop-tls
  commonName: pop
  dnsNames: [node.trunkline.trunkline.internal, pop.trunkline.trunkline.internal]
  usages: [digital signature, server auth, client auth]
---
# Operators reach these nodes under the names of the edge proxy.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: { name: message-id, namespace: trunkline }
spec:
  secretName: message-id-tls
  commonName: message-id
  dnsNames:
    - nyc-edge.DOMAIN
    - mci-edge.DOMAIN
    - sea-edge.DOMAIN
    - nyc-edge
    - mci-edge
    - sea-edge
    - node.trunkline.trunkline.internal
    - message-id.trunkline.trunkline.internal
    - localhost
  usages: [digital signature, server auth, client auth]
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: { name: subscription-position, namespace: trunkline }
spec:
  secretName: subscription-position-tls
  commonName: subscription-position
  dnsNames: [node.trunkline.trunkline.internal, subscription-position.trunkline.trunkline.internal]
  usages: [digital signature, server auth, client auth]
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: { name: message-store, namespace: trunkline }
spec:
  secretName: message-store-tls
  commonName: message-store
  dnsNames: [node.trunkline.trunkline.internal, message-store.trunkline.trunkline.internal]
  usages: [digital signature, server auth, client auth]
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: { name: probe, namespace: trunkline }
spec:
  secretName: probe-tls
  commonName: probe
  dnsNames: [node.trunkline.trunkline.internal, probe.trunkline.trunkline.internal, localhost]
  usages: [digital signature, server auth, client auth]
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: { name: operator, namespace: trunkline }
spec:
  secretName: operator-tls
  commonName: operator
  dnsNames: [node.trunkline.trunkline.internal, operator.trunkline.trunkline.internal]
  usages: [digital signature, server auth, client auth]
---
# A plain server certificate: the edge proxy is not a node.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: { name: edge, namespace: trunkline }
spec:
  secretName: edge-tls
  commonName: edge
  dnsNames:
    - nyc-edge.DOMAIN
    - mci-edge.DOMAIN
    - sea-edge.DOMAIN
    - nyc-edge
    - mci-edge
    - sea-edge
    - localhost
  usages: [digital signature, server auth]
