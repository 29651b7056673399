# Rules for proto/, checked by tests/lint/check.
version: v2
modules:
  - path: proto
lint:
  use: [STANDARD, COMMENT_SERVICE]
  ignore: [proto/google]
  ignore_only:
    # The internal services share one package, and some of their streams send batches of messages.
    RPC_REQUEST_STANDARD_NAME: [proto/trunkline/internal]
    RPC_RESPONSE_STANDARD_NAME: [proto/trunkline/internal]
    RPC_REQUEST_RESPONSE_UNIQUE: [proto/trunkline/internal]
breaking:
  # Two versions run side by side during an upgrade, so they must agree on the encoding and on the methods.
  use: [WIRE, RPC_NO_DELETE, PACKAGE_SERVICE_NO_DELETE]
