# One release is one datacenter. All releases of a cluster use the same values: docs/operations/kubernetes.md.

# The datacenter of this release, one of cluster.datacenters. The default is the name of the release.
datacenter: ""

image:
  repository: registry.example/trunkline
  edgeRepository: registry.example/trunkline-edge
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The settings of the first cluster map. Changing them does not resize a running cluster: docs/operations/kubernetes.md.
cluster:
  # The name in the certificates (`trunkline certs init --cluster`).
  name: trunkline
  # The round-trip time between two datacenters is listed under one of them. Add new datacenters at the end, because the
  # position of each is its ID as a Kafka broker. Before you delete an entry, set kafka.brokerOrder.
  datacenters:
    - { name: nyc, roundTripMs: { mci: 33, sea: 70 } }
    - { name: mci, roundTripMs: { sea: 72 } }
    - { name: sea }
  replicasPerDatacenter: 2
  votersPerDatacenter: 3
  buckets: 4096
  # The numbers of Raft groups. With 0, a new cluster gets the default, and an existing cluster keeps its own.
  orderingGroups: 0
  positionGroups: 0
  # The number of workers of each store, at most orderingGroups. 0 has the same meaning.
  storeWorkers: 0
  # The stores and voters that have been removed from the cluster map, such as nyc-message-store-4. An upgrade that lowers
  # the replicas of a role is rejected unless this list has the pods that it would delete.
  retired: []

# The pods of each datacenter. `trunkline plan --emit kubernetes` calculates these values for a load.
# `cpu` is a request without a limit. `memory` is both the request and the limit.
# Each role also accepts `nodeSelector`, `tolerations`, `podAnnotations` and `podLabels`, and each role except edge accepts `config`.
# A new pod of a role with a volume waits for `trunkline stores add` or `trunkline cluster apply`.
roles:
  push: { replicas: 2, cpu: 1, memory: 1Gi }
  # These pods also run a push node, and serve Kafka's clients.
  pop: { replicas: 2, cpu: 1, memory: 3Gi }
  message-id: { replicas: 3, cpu: 1, memory: 3Gi, volume: { medium: ssd, size: 20Gi } }
  subscription-position: { replicas: 3, cpu: 1, memory: 3Gi, volume: { medium: ssd, size: 20Gi } }
  message-store: { replicas: 2, cpu: 1, memory: 6Gi, volume: { medium: ssd, size: 500Gi } }
  # At most one, because two probes in one datacenter would consume each other's messages.
  probe: { replicas: 1, cpu: 250m, memory: 512Mi }
  edge: { replicas: 2, cpu: 1, memory: 512Mi }

# Settings for all nodes, by section (docs/reference/configuration.md). Example: { node: { drain-timeout: 5s } }
# For an identity provider and the console's single sign-on, see docs/operations/single-sign-on.md.
config: {}

# Added to all pods. They cannot replace the chart's own.
podAnnotations: {}
podLabels: {}

# The service account of all pods. By default, it is that of the namespace.
serviceAccount:
  create: false
  # An existing account, or the one to create. With `create`, the default is DATACENTER-pods.
  name: ""
  # Only with `create`.
  annotations: {}

# The storage class of each medium. An empty name selects the default class.
storageClasses: { ssd: "", hdd: "" }

# Never runs two stores, or two voters of one role, on the same machine. Turn this off only for a trial.
separateMachines: true

# How long a rolling upgrade waits after a new pod is ready. It must exceed the time for which DNS answers are cached,
# usually 30 s, so that the other pods have found the new pod before the next one stops.
minReadySeconds: 35

network:
  # The DNS domain that has the nodes of all datacenters, for example nyc-message-id-1.trunkline.example.
  domain: trunkline.example
  # The network of all nodes and clients. The load balancers and network policies reject other addresses.
  # With an IPv6 network, the pods listen on IPv6.
  cidr: 10.0.0.0/8
  # The namespaces of all datacenters that share this Kubernetes cluster. They need no records in `domain`.
  namespaces: []
  # The DNS domain of the Kubernetes cluster.
  clusterDomain: cluster.local
  # Additional NetworkPolicy egress rules for the nodes, for example to an identity provider.
  extraEgress: []

loadBalancers:
  # A load balancer for the edge proxy. Without it, only clients inside the Kubernetes cluster can connect.
  edge: true
  # A load balancer for each node that is addressed by name, for datacenters that cannot reach each other's pods.
  nodes: false
  # Required if there is a load balancer. Gives it a private address that other regions can reach. For Google Cloud:
  #   networking.gke.io/load-balancer-type: Internal
  #   networking.gke.io/internal-load-balancer-allow-global-access: "true"
  annotations: {}

kafka:
  # Serves Kafka's protocol. Use the same value in all datacenters.
  enabled: true
  # The names of all datacenters, including removed ones, such as [nyc, mci, sea]. A name's position is its broker ID, and
  # selects its port at the edge proxies, so add names only at the end. The default is the names in cluster.datacenters.
  brokerOrder: []

# Webhooks are off unless `allow` has an entry: docs/operations/security.md.
webhooks:
  # The settings pop.webhook-allow and pop.webhook-hosts. Example: allow: ["public:443"]
  allow: []
  hosts: []
  # NetworkPolicy egress rules that allow the pop nodes to connect to the endpoints.
  egress:
    - to: [{ ipBlock: { cidr: 0.0.0.0/0, except: [10.0.0.0/8, 169.254.0.0/16, 172.16.0.0/12, 192.168.0.0/16] } }]
      ports: [{ port: 443 }]

# Old messages move to object stores: docs/operations/archive.md.
archive:
  # The location of each datacenter, such as { nyc: "s3://bucket/prefix?region=us-east-1" }. Without any, nothing is archived.
  # A new cluster gets them with its first map. For a running one, upgrade every release and then run `trunkline archive set`.
  locations: {}
  # A Secret with the entry archive.key. The script `secrets` creates it.
  keySecretName: archive-key
  # A Secret with the entry archive-credentials.toml, for `archive.credentials-file`. Without it, stores use their cloud identity.
  credentialsSecretName: ""
  # A service account for the stores alone, for a cloud identity that may use all locations. With `create`, the default name is
  # DATACENTER-stores.
  serviceAccount: { create: false, name: "", annotations: {} }
  # NetworkPolicy egress rules for the stores. The port of each `endpoint` in `locations` is allowed too. So are the addresses from
  # which GKE and EKS give pods their identity, unless `credentialsSecretName` is set.
  egress: [{ ports: [{ port: 443 }] }]

# A CronJob that backs up the cluster: docs/operations/backup.md.
backup:
  # The location, such as s3://bucket/prefix. Without it, there is no CronJob.
  url: ""
  # The datacenter that runs the CronJob. The default is the first of cluster.datacenters.
  datacenter: ""
  schedule: "0 3 * * *"
  # The number of backups to retain.
  keep: 7
  # The age of the last backup at which TrunklineBackupOverdue fires.
  alertAfter: 48h
  # A Secret with environment variables: TRUNKLINE_TOKEN, of a principal with the backup permission, and the credentials of the object store.
  secretName: backup
  # A Secret whose entry `key` is the output of `age-keygen`. Set it to "" for backups that are not encrypted.
  keySecretName: backup-key
  # Further public keys (age1…) that can restore the backups. Changing the keys needs a new `url`.
  recipients: []
  # NetworkPolicy egress rules that allow connections to the object store.
  egress: [{ ports: [{ port: 443 }] }]
  # A service account for the backup alone, for a cloud identity that may write to the object store. With `create`, the
  # default name is DATACENTER-backup.
  serviceAccount: { create: false, name: "", annotations: {} }
  podAnnotations: {}
  podLabels: {}
  cpu: 1
  memory: 2Gi

certManager:
  # Lets cert-manager issue and renew the certificates. Create the Secrets with `secrets --cert-manager`.
  enabled: false

monitoring:
  # Creates a ServiceMonitor and the alerting rules for the Prometheus Operator.
  enabled: false
  # The namespace in which Prometheus runs.
  namespace: monitoring
  # The labels by which Prometheus selects these resources.
  labels: {}
  # A copy of docs/operations/alerts.md, to which the alerts link. The default is the page of this datacenter's web console.
  runbooksUrl: ""
