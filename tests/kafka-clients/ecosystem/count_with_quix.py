"""Counts the records of each key in `clicks`, and prints `count KEY COUNT`. Takes a bootstrap address and a directory for its state."""

import os
import sys

from quixstreams import Application
from quixstreams.kafka.configuration import ConnectionConfig

broker = ConnectionConfig(
    bootstrap_servers=sys.argv[1],
    security_protocol="sasl_ssl",
    sasl_mechanism="PLAIN",
    sasl_username="token",
    sasl_password=os.environ["TRUNKLINE_TOKEN"],
    ssl_ca_location=os.environ["TRUNKLINE_CA"],
)
app = Application(broker, consumer_group="counter", auto_offset_reset="earliest", commit_interval=1, state_dir=sys.argv[2])


def count(key, state):
    state.set("count", state.get("count", 0) + 1)
    print("count", key, state.get("count"), flush=True)


app.dataframe(app.topic("clicks", value_deserializer="str")).update(count, stateful=True)
app.run()
