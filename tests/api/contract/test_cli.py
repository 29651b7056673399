"""The behavior of the command-line client."""

import os


def test_output_is_written_to_a_pipe(shared, nyc, tmp_path):
    nyc.subscribe()
    nyc.push(b"payload")
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        shared.cli("pop", nyc.topic, "c", "--wait", "30s", "--output", pipe)
        assert reader.read() == b"payload"
