"""Compiles the protos into the descriptor set from which the package creates its message classes.

Unlike generated Python code, a descriptor set does not depend on the version of protobuf that is installed.
"""

import subprocess
import sys
from pathlib import Path

from google.rpc import status_pb2
from hatchling.builders.hooks.plugin.interface import BuildHookInterface

FILES = [
    "google/rpc/error_details.proto",
    "trunkline/v1/log.proto",
    "trunkline/v1/pop.proto",
    "trunkline/v1/push.proto",
    "trunkline/v1/topic.proto",
]


class CompileProtos(BuildHookInterface):
    def initialize(self, version, build_data):
        root = Path(self.root)
        # A source distribution has no protos, and already contains the descriptor set.
        if (root / "PKG-INFO").exists():
            return
        includes = [f"-I{root / '../../proto'}", f"-I{Path(status_pb2.__file__).parents[2]}"]
        output = f"--descriptor_set_out={root / 'src/trunkline/api.binpb'}"
        protoc = [sys.executable, "-m", "grpc_tools.protoc"]
        subprocess.run([*protoc, *includes, "--include_imports", output, *FILES], check=True)
