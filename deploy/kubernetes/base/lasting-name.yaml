# A patch for nodes that need a stable name: those in the cluster map, and pop nodes, which receive forwarded pops.
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: any }
spec:
  # Pod names match map-full.toml, for example nyc-message-store-1.
  ordinals: { start: 1 }
  serviceName: nodes
  # The pods must start in parallel, because they wait for each other.
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
