# Storage classes for stateful nodes. These are for Google Cloud; replace them with those of your environment.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: trunkline }
provisioner: pd.csi.storage.gke.io
parameters: { type: pd-ssd }
# A volume is created where its pod runs, can be expanded, and is retained when its claim is deleted.
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
reclaimPolicy: Retain
---
# Large, slow disks. Used only if `make plan` selects them for the stores.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: trunkline-hdd }
provisioner: pd.csi.storage.gke.io
parameters: { type: pd-standard }
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
reclaimPolicy: Retain
