# An optional schema registry for one datacenter. See docs/guides/schemas.md.

name: trunkline-schemas

services:
  schemas:
    image: apicurio/apicurio-registry:3.3.3
    restart: unless-stopped
    init: true
    read_only: true
    tmpfs: ["/tmp:exec"]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    mem_limit: 1g
    cpus: "${CPUS:-2}"
    logging: { driver: json-file, options: { max-size: 50m, max-file: "5" } }
    # Like any Kafka client, it must reach the brokers at their published addresses, which can be 127.0.0.1.
    network_mode: host
    volumes:
      - ./config/schemas.properties:/etc/schemas/schemas.properties:ro
      - ${CERTS:-./certs}/ca.pem:/etc/schemas/ca.pem:ro
    environment:
      QUARKUS_CONFIG_LOCATIONS: /etc/schemas/schemas.properties
      QUARKUS_HTTP_PORT: "${SCHEMAS_PORT:-8080}"
      QUARKUS_MANAGEMENT_PORT: "${SCHEMAS_MANAGEMENT_PORT:-9000}"
      APICURIO_STORAGE_SNAPSHOT_LOCATION: /tmp
      SCHEMAS_BOOTSTRAP_SERVERS: "${SCHEMAS_BOOTSTRAP_SERVERS:-127.0.0.1:9092,127.0.0.1:7241,127.0.0.1:7341}"
      SCHEMAS_CA: /etc/schemas/ca.pem
      SCHEMAS_TOKEN: "${SCHEMAS_TOKEN:-}"
