apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: { name: nodes, namespace: trunkline }
spec:
  selector: { matchLabels: { scraped: "yes" } }
  # The alerting rules expect this job name.
  jobLabel: app.kubernetes.io/part-of
  endpoints:
    - port: admin
      path: /metrics
      interval: 15s
      scheme: https
      tlsConfig:
        ca: { secret: { name: trust, key: ca.pem } }
        # Every node's certificate has this name. None has its pod's address.
        serverName: node.trunkline.trunkline.internal
      authorization: { credentials: { name: prometheus-token, key: token } }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: monitoring, namespace: trunkline }
spec:
  podSelector: {}
  policyTypes: [Ingress]
  ingress:
    - from: [{ namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } } }]
      ports: [{ port: admin }]
