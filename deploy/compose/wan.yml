# The simulated WAN of `make up` (./all): one network per datacenter, and a router that delays packets. Not for production.

services:
  wan:
    image: trunkline-wan
    container_name: trunkline-wan
    restart: unless-stopped
    init: true
    read_only: true
    cap_drop: [ALL]
    cap_add: [NET_ADMIN]
    devices: [/dev/net/tun]
    # This container is a router, and replies may take a different route than requests.
    sysctls: { net.ipv4.ip_forward: 1, net.ipv4.conf.all.rp_filter: 0, net.ipv4.conf.default.rp_filter: 0 }
    environment: { WAN: "${WAN:-real}" }
    volumes: ["./wan.py:/wan.py:ro"]
    networks: [nyc, mci, sea]

# wan.py takes over the containers' gateway address.
networks:
  nyc:
    name: trunkline-wan-nyc
    driver_opts: &bridge { com.docker.network.bridge.enable_ip_masquerade: "false" }
    ipam: { config: [{ subnet: 10.213.1.0/24, aux_addresses: { DefaultGatewayIPv4: 10.213.1.254 } }] }
  mci:
    name: trunkline-wan-mci
    driver_opts: *bridge
    ipam: { config: [{ subnet: 10.213.2.0/24, aux_addresses: { DefaultGatewayIPv4: 10.213.2.254 } }] }
  sea:
    name: trunkline-wan-sea
    driver_opts: *bridge
    ipam: { config: [{ subnet: 10.213.3.0/24, aux_addresses: { DefaultGatewayIPv4: 10.213.3.254 } }] }
