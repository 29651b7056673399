# Lets cert-manager issue and renew the certificates. Create the Secrets with `../secrets --cert-manager`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [certificates.yaml]
configurations: [references.yaml]
patches:
  - target: { kind: Certificate }
    patch: |
      apiVersion: cert-manager.io/v1
      kind: Certificate
      metadata: { name: any }
      spec:
        issuerRef: { kind: Issuer, name: ca }
        privateKey: { algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always }
        # Valid for 90 days and renewed with 45 left, so the alert at 30 days fires only if renewals fail.
        duration: 2160h
        renewBefore: 1080h
replacements:
  - source: { kind: ConfigMap, name: settings, fieldPath: data.domain }
    targets:
      - select: { kind: Certificate, name: edge }
        fieldPaths: [spec.dnsNames.0, spec.dnsNames.1, spec.dnsNames.2]
        options: { delimiter: ., index: 1 }
      - select: { kind: Certificate, name: message-id }
        fieldPaths: [spec.dnsNames.0, spec.dnsNames.1, spec.dnsNames.2]
        options: { delimiter: ., index: 1 }
