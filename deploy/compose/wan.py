#!/usr/bin/env python3
"""Simulates the WAN between the datacenters of `make up`. wan.yml makes this program their router and DNS server.

The kernel passes each packet for another datacenter to a TUN device. This program reads it there, and writes it back after half
the round-trip time. The delay therefore applies to every protocol, and needs neither netem nor any setting in the nodes.
It runs on a minimal Python installation.
"""

import fcntl
import os
import re
import select
import socket
import struct
import subprocess
import sys
from collections import deque
from contextlib import suppress
from time import monotonic

# Keyed by the third byte of their IP addresses, as assigned in wan.yml.
DATACENTERS = {1: "nyc", 2: "mci", 3: "sea"}
# The containers' gateway and DNS server.
ROUTER = "10.213.{}.254"
# Measured between the real cities.
ROUND_TRIPS_MS = {("nyc", "mci"): 33, ("nyc", "sea"): 70, ("mci", "sea"): 72}
# The queue length in packets, beyond which packets are dropped. It allows 200 MB/s on the slowest link.
QUEUED_PACKETS_MAX = 10_000
PACKET_BYTES_MAX = 65_535

# linux/if_tun.h
TUNSETIFF = 0x400454CA
IFF_TUN, IFF_NO_PI = 0x0001, 0x1000

# Docker's DNS server, which resolves the names in all networks of this container.
DOCKER_DNS = ("127.0.0.11", 53)


def one_way_seconds(distance):
    """Returns the delay for each ordered pair of datacenters, for WAN=real|none|150ms."""
    every = None if distance == "real" else 0 if distance == "none" else int(distance.removesuffix("ms"))
    delays = {}
    for (one, other), measured in ROUND_TRIPS_MS.items():
        delays[one, other] = delays[other, one] = (measured if every is None else every) / 2000
    return delays


def route():
    """Routes all forwarded packets through a TUN device, and returns that device."""
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", b"wan", IFF_TUN | IFF_NO_PI))
    addresses = subprocess.run(["ip", "-oneline", "address"], check=True, capture_output=True, text=True).stdout
    devices = re.findall(r"(\S+) +inet 10\.213\.(\d)\.", addresses)
    for command in (
        *(f"address add {ROUTER.format(number)}/24 dev {name}" for name, number in devices),
        f"link set wan up txqueuelen {QUEUED_PACKETS_MAX}",
        "route add default dev wan table 7",
        # This program's own packets, the DNS responses, bypass the device.
        "rule add iif lo lookup main priority 6",
        "rule add not iif wan lookup 7 priority 7",
    ):
        subprocess.run(["ip", *command.split()], check=True)
    return device


class Wan:
    """The packets in flight, in one FIFO queue per direction."""

    def __init__(self, device, delays):
        self.device = device
        self.links = {link: (delay, deque()) for link, delay in delays.items()}

    def receive(self):
        with suppress(BlockingIOError):
            while True:
                packet = os.read(self.device, PACKET_BYTES_MAX)
                # IPv4: the sender's address is at 12, the receiver's at 16.
                link = DATACENTERS.get(packet[14]), DATACENTERS.get(packet[18])
                delay, waiting = self.links.get(link, (0, None))
                if waiting is not None and len(waiting) < QUEUED_PACKETS_MAX:
                    waiting.append((monotonic() + delay, packet))

    def deliver(self):
        """Sends the packets that are due. Returns the seconds until the next one is, or None."""
        now = monotonic()
        for _, waiting in self.links.values():
            while waiting and waiting[0][0] <= now:
                # Drop the packet if the kernel's queue is full.
                with suppress(BlockingIOError):
                    os.write(self.device, waiting.popleft()[1])
        due = [waiting[0][0] for _, waiting in self.links.values() if waiting]
        return max(0, min(due) - monotonic()) if due else None


class DnsProxy:
    """Forwards the DNS queries of one network to Docker, and returns the responses."""

    def __init__(self, address):
        self.clients = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.clients.bind((address, 53))
        self.upstream = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.upstream.connect(DOCKER_DNS)
        self.pending = {}
        self.count = 0

    def forward_query(self):
        query, client = self.clients.recvfrom(PACKET_BYTES_MAX)
        # Query IDs of different clients can collide, so assign a new one.
        self.count = (self.count + 1) % 65_536
        self.pending[self.count] = (client, query[:2])
        self.upstream.send(struct.pack("!H", self.count) + query[2:])

    def forward_response(self):
        response = self.upstream.recv(PACKET_BYTES_MAX)
        client, number = self.pending.pop(struct.unpack("!H", response[:2])[0], (None, None))
        if client:
            self.clients.sendto(number + response[2:], client)


def main():
    delays = one_way_seconds(os.environ.get("WAN", "real"))
    wan = Wan(route(), delays)
    work = {wan.device: wan.receive}
    for proxy in [DnsProxy(ROUTER.format(number)) for number in DATACENTERS]:
        work |= {proxy.clients: proxy.forward_query, proxy.upstream: proxy.forward_response}
    print("round trips in ms:", {f"{one}-{other}": delays[one, other] * 2000 for one, other in ROUND_TRIPS_MS}, flush=True)
    while True:
        ready, _, _ = select.select(work, [], [], wan.deliver())
        for one in ready:
            work[one]()


if __name__ == "__main__":
    sys.exit(main())
