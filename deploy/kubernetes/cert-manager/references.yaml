# Lets a datacenter's name prefix apply to the references to the Issuer.
nameReference:
  - kind: Issuer
    fieldSpecs: [{ kind: Certificate, path: spec/issuerRef/name }]
