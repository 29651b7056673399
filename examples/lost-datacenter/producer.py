"""Pushes the numbers of each line of standard input, such as "1 100", and reports when they are acknowledged."""

import sys

import trunkline

with trunkline.connect() as client:
    for line in sys.stdin:
        first, last = map(int, line.split())
        for number in range(first, last + 1):
            client.push("numbers", str(number), ack_level="local")
        print(f"The producer has pushed {first} to {last}", flush=True)
