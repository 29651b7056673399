"""Keeps the customers' totals in memory. Prints them as one line when it has caught up, and whenever they have changed."""

import time

import trunkline

with trunkline.connect() as client, client.table("shop.customer-totals") as totals:
    totals.wait_caught_up(60)
    printed = None
    while True:
        line = " ".join(f"{customer.decode()}={cents.decode()}" for customer, cents in sorted(totals.items()))
        if line != printed:
            print(printed := line, flush=True)
        time.sleep(0.1)
