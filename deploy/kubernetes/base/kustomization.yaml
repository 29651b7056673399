# The base of every datacenter. ../nyc, ../mci and ../sea set its name, and ../settings has the site-specific values.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: trunkline
resources:
  - namespace.yaml
  - ../../compose/config
  - message-id.yaml
  - subscription-position.yaml
  - message-store.yaml
  - push.yaml
  - pop.yaml
  - probe.yaml
  - edge.yaml
  - cluster-init.yaml
  - names.yaml
  - addresses.yaml
  - budgets.yaml
  - network-policies.yaml
labels:
  - { pairs: { app.kubernetes.io/part-of: trunkline }, includeTemplates: true }
patches:
  - { path: pod.yaml, target: { kind: StatefulSet|Deployment|Job } }
  - { path: node.yaml, target: { kind: StatefulSet|Deployment, name: push|pop|probe|message-id|subscription-position|message-store } }
  - { path: lasting-name.yaml, target: { kind: StatefulSet } }
