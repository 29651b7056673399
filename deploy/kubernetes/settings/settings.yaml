# Site-specific values, shared by all datacenters.
apiVersion: v1
kind: ConfigMap
metadata:
  name: settings
  annotations: { config.kubernetes.io/local-config: "true" }
data:
  # The DNS domain that has the nodes of all datacenters, for example nyc-message-id-1.trunkline.example.
  domain: trunkline.example
  # The network of all nodes and clients. The load balancers and network policies reject other addresses.
  network: 10.0.0.0/8
