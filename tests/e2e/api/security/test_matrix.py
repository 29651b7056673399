"""Calls every RPC on every listener with every kind of wrong credential.

The RPCs come from the proto descriptors. The tables in this file are written by hand, and not derived from the server's.
"""

import contextlib
import socket
import threading

import grpc
import pytest
from harness.client import ApiError, fails, outcome, wait_until
from harness.cluster import Dev, Processes, http_get
from harness.credentials import DAY, HOUR, PLAINTEXT, Authority, Credential, TokenKey
from rpcs import BACKUP_CALLS, BY_NAME, GATEWAY_METHODS, LISTS, METHODS, PERMISSIONS, Target, call

ROLES = PUSH, POP, ID, POSITION, STORE, PROBE = "push", "pop", "message-id", "subscription-position", "message-store", "probe"
OPERATOR = "operator"
VOTERS, EVERY_NODE = {ID, POSITION}, {*ROLES, OPERATOR}
# Stands for the role of the server.
PEER = "peer"


def rows(service, servers, *groups):
    return {f"{service}/{name}": (servers, callers) for names, callers in groups for name in names.split()}


# For each internal RPC: the roles that serve it, and the only roles that may call it.
INTERNAL = {
    **rows("NodeService", {*ROLES}, ("GetMap GetStatus QueryStatelessNodes", EVERY_NODE)),
    **rows("NodeService", {*ROLES}, ("Identify", {ID, OPERATOR}), ("AwaitPolicy", {ID})),
    # Every node has this method, and all but message-id nodes reject the request itself.
    **rows("NodeService", {*ROLES}, ("Bootstrap", {OPERATOR})),
    **rows("RaftService", VOTERS, ("Exchange InstallSnapshot", {PEER}), ("GetMembership", {PEER, ID})),
    **rows("RecoveryService", VOTERS, ("InspectGroup RecoverGroup", {ID})),
    **rows("MetadataService", VOTERS, ("WatchChanges AwaitVisible", {PUSH, POP})),
    **rows("MapService", {ID}, ("ChangeCluster GetChange CancelChange SetChangeRate GetFence ChangePolicy GetPolicy", {ID})),
    **rows("MapService", {ID}, ("ConfirmMap", VOTERS), ("FinalizeUpgrade SetArchiveLocations", {ID})),
    **rows("StoreChangeService", {STORE}, ("PollStore CheckLocation", {ID})),
    **rows(
        "OrderService",
        {ID},
        ("Session", {STORE}),
        ("ForwardReports ConfirmCommitTime DeclareDatacenter", {ID}),
        ("CreateTopic ListTopics", {PUSH, POP}),
        ("UpdateTopic DeleteTopic TrimPartition", {PUSH}),
        ("BeginRestore RestoreProducers FinishRestore ListProducers CancelDelayed", {POP}),
        ("FindTopic", {PUSH, POP, POSITION, STORE}),
        ("GetReleases", {POP, STORE}),
        ("Release Compact Archive", {STORE}),
        ("AdvanceTransaction", {POSITION}),
        ("ListOpenTransactions", {POP}),
    ),
    **rows(
        "PositionService",
        {POSITION},
        ("CreateSubscription FindSubscription Acquire CommitAll", {POP}),
        ("ListSubscriptions", {POP, ID}),
        ("SeekSubscription UpdateSubscription DeleteSubscription RecordRedrives", {POP}),
        ("LowestPositions", {ID}),
    ),
    **rows("OffsetService", {POSITION}, ("ChangeConsumerGroup FindConsumerGroup ScanConsumerGroups", {POP})),
    **rows("TransactionCoordinatorService", {POSITION}, ("ChangeTransaction ScanTransactions ReadBoundary PauseCommits", {POP}), ("AdvanceOffsets", {POSITION})),
    **rows("MembershipService", {POP}, ("ForwardMemberCall", {POP})),
    **rows("BrokerService", {ID}, ("ExchangeGateways", {POP})),
    **rows("PopPeerService", {POP}, ("ForwardPop ForwardAck DescribeDispatch FindStalls SubscriptionChanged Ping", {POP})),
    **rows("ReplicationService", {STORE}, ("Replicate CopyIndex CopyLog FetchRecord ListLogEnds ConfirmSweep", {STORE})),
    **rows(
        "StoreService",
        {STORE},
        ("Append Upload FindTopic Read", {PUSH, POP}),
        ("DescribeTopics MeasureStorage", {PUSH, POP, ID}),
        ("Resolve", {PUSH}),
        ("Reads FindTime FindTimestamp", {POP}),
        ("FindKey", {PUSH, POP, STORE}),
        ("ReadPayload", {POP, STORE}),
        ("StartScrub", {ID}),
    ),
}
ADMIN = {
    *(f"AdminService/{name}" for name in "Status GetSlos Cut Heal StopNode StartNode ConfirmCommitTime DeclareDatacenter Scrub".split()),
    *(f"AdminService/{name}" for name in "ChangeCluster GetChange CancelChange SetChangeRate FinalizeUpgrade RecoverCluster".split()),
    "AdminService/SetArchiveLocations",
    *(f"AccessService/{name}" for name in "Grant Revoke ListGrants SetPrincipalQuota SetPrefixQuota ListQuotas DescribeCaller".split()),
    *(f"AccessService/{name}" for name in "AddRevocation DeleteRevocation ListRevocations".split()),
}
HEALTH = {"Health/Check", "Health/Watch"}
# No listener serves these RPCs.
UNSERVED = {"Health/List", *(method.name for method in GATEWAY_METHODS)}
REFLECTION = "ServerReflection/ServerReflectionInfo"

# Outcomes. A client sees a failed TLS handshake as UNAVAILABLE.
UNAUTHENTICATED, DENIED, NO_HANDSHAKE = "UNAUTHENTICATED", "PERMISSION_DENIED", "UNAVAILABLE"


def is_served(name, listener):
    if listener == "clients":
        return name in PERMISSIONS or name == REFLECTION
    if listener == "admin":
        return name in ADMIN or name == REFLECTION
    return name in INTERNAL and listener in INTERNAL[name][0]


def may_call(name, listener, role):
    callers = INTERNAL[name][1]
    return is_served(name, listener) and (role in callers or (PEER in callers and role == listener))


def test_every_rpc_has_an_expectation():
    assert {method.name for method in METHODS} == {*PERMISSIONS, *ADMIN, *INTERNAL, *HEALTH, *UNSERVED, REFLECTION}


class Matrix:
    """A cluster, its listeners as pairs of kind and address, and a target."""

    def __init__(self, cluster, listeners):
        self.cluster, self.listeners = cluster, listeners
        cluster.change_policy("acl grant neighbor push,consume,manage --prefix elsewhere.", "acl grant root admin")
        self.renew_target()

    def renew_target(self):
        """Creates a new target. The delivery of an old one can reach its ack deadline, which looks like the effect of a call."""
        self.target = Target(self.cluster)
        self.requests = self.target.requests(self.address(POSITION))

    def address(self, kind):
        return next(address for other, address in self.listeners if other == kind)

    def assert_rejected(self, credential, expected):
        """Makes every call for which `expected(name, listener)` returns outcomes. None may have an effect."""
        self.renew_target()
        before, unexpected = self.target.state(), []
        for listener, address in self.listeners:
            with credential.channel(address) as channel:
                for method in METHODS:
                    if codes := expected(method.name, listener):
                        try:
                            response = method.call(channel, self.requests[method.name])
                            code = "OK" if self.target.topic not in str(response) else "OK, and reveals the topic"
                        except ApiError as error:
                            code = error.code
                        if code not in codes:
                            unexpected.append(f"{method.name} on {listener}: {code}")
        assert not unexpected, "\n".join(unexpected)
        self.target.assert_unchanged(before, self.target.state)


@pytest.fixture(scope="module")
def dev_matrix(tmp_path_factory):
    with Dev(tmp_path_factory.mktemp("dev")) as cluster:
        cluster.launch("none", "--secure").cli("start", "nyc-probe")
        offsets = {1: "clients", 2: PUSH, 3: POP, 4: ID, 5: POSITION, 6: STORE, 8: PROBE, 20: "admin"}
        yield Matrix(cluster, [(kind, f"127.0.0.1:{cluster.base_port + offset}") for offset, kind in offsets.items()])
        cluster.assert_no_panic()


@pytest.fixture(scope="module")
def serve_matrix(tmp_path_factory):
    with Processes(tmp_path_factory.mktemp("serve")) as cluster:
        cluster.launch(["nyc"], secure=True)
        names = ("nyc-front", "nyc-id", "nyc-position", "nyc-store1")
        yield Matrix(cluster, [listener for name in names for listener in cluster.listen[name].items()])
        cluster.assert_no_panic()


@pytest.fixture(params=["dev_matrix", "serve_matrix"])
def matrix(request):
    return request.getfixturevalue(request.param)


def unless_health(*codes):
    return lambda name, listener: {"OK"} if name in HEALTH else {*codes}


def test_plaintext_is_rejected(matrix):
    internal = unless_health(UNAUTHENTICATED)
    matrix.assert_rejected(PLAINTEXT, lambda name, listener: internal(name, listener) if listener in ROLES else {"UNAVAILABLE"})


@pytest.mark.parametrize("listener", ["clients", "admin"])
def test_insecure_channel_does_not_send_its_token(dev_matrix, listener):
    host, port = dev_matrix.address(listener).rsplit(":", 1)
    sent = bytearray()

    def relay(source, target, record):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                record += data
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def wiretap(tap):
        with tap.accept()[0] as client, socket.create_connection((host, int(port))) as server:
            responses = threading.Thread(target=relay, args=(server, client, bytearray()))
            responses.start()
            relay(client, server, sent)
            responses.join()

    with socket.create_server(("127.0.0.1", 0)) as tap:
        thread = threading.Thread(target=wiretap, args=(tap,))
        thread.start()
        with grpc.insecure_channel(f"127.0.0.1:{tap.getsockname()[1]}") as channel, pytest.raises(grpc.RpcError) as raised:
            channel.unary_unary("/trunkline.v1.TopicService/ListTopics")(b"", timeout=20, metadata=[("authorization", "Bearer secret")])
        thread.join()
    assert raised.value.code() == grpc.StatusCode.UNAVAILABLE
    assert sent.startswith(b"PRI * HTTP/2.0") and b"secret" not in sent
    dev_matrix.cluster.cli("health", "--address", dev_matrix.address(listener), credential=PLAINTEXT)


def test_anonymous_caller_is_rejected(matrix):
    matrix.assert_rejected(Credential(matrix.cluster.ca), unless_health(UNAUTHENTICATED))


# Each token names the superuser, and has one defect.
INVALID_TOKENS = {
    "expired": lambda certs: certs.token("admin", ttl=-HOUR),
    "another issuer": lambda certs: certs.token("admin", iss="https://id.example.com"),
    "another audience": lambda certs: certs.token("admin", aud="billing"),
    "another cluster": lambda certs: certs.token("admin", iss="trunkline:other", aud="trunkline:other"),
    "another key": lambda certs: certs.token("admin", TokenKey(key_id=certs.token_key().id)),
}


@pytest.mark.parametrize("defect", [name if name == "another key" else pytest.param(name, marks=pytest.mark.slow) for name in INVALID_TOKENS])
def test_invalid_token_is_rejected(matrix, defect):
    token = INVALID_TOKENS[defect](matrix.cluster.certs)
    matrix.assert_rejected(Credential(matrix.cluster.ca, token), unless_health(UNAUTHENTICATED))


@pytest.mark.parametrize("holder", ["client", "node"])
@pytest.mark.parametrize("defect", ["expired", "another CA"])
def test_invalid_certificate_is_rejected(matrix, defect, holder, tmp_path):
    certs, options = matrix.cluster.certs, {"valid": (-2 * DAY, -DAY)} if defect == "expired" else {}
    authority = certs.authority() if defect == "expired" else Authority.generate(certs.authority().certificate.subject)
    if holder == "client":
        authority.issue(tmp_path, "admin", **options)
    else:
        authority.issue_node(tmp_path, certs.cluster, EVERY_NODE, **options)
    matrix.assert_rejected(Credential(certs.ca, certificate=tmp_path), lambda name, listener: {NO_HANDSHAKE})


def test_node_of_another_cluster_is_rejected(matrix, tmp_path):
    certs = matrix.cluster.certs
    certs.authority().issue_node(tmp_path, "other", EVERY_NODE, subject="admin")
    matrix.assert_rejected(Credential(certs.ca, certificate=tmp_path), unless_health(UNAUTHENTICATED))


def for_principal_without_permission(name, listener):
    if name in HEALTH or (name, listener) in ((REFLECTION, "clients"), ("AccessService/DescribeCaller", "admin")):
        return {"OK"}
    if listener in ROLES:
        return {UNAUTHENTICATED, DENIED}
    if listener == "clients" and name in LISTS:
        return {DENIED, "OK"}
    return {DENIED} if is_served(name, listener) else {DENIED, "UNIMPLEMENTED"}


def for_principal_without_grants(name, listener):
    return unless_health(DENIED, *[UNAUTHENTICATED] * (listener in ROLES))(name, listener)


def test_principal_without_permission_is_rejected(matrix):
    matrix.assert_rejected(matrix.cluster.principal("neighbor"), for_principal_without_permission)


@pytest.mark.parametrize("principal", ["stranger", "system:metrics"])
def test_principal_without_grants_is_rejected(matrix, principal):
    matrix.assert_rejected(matrix.cluster.principal(principal), for_principal_without_grants)


def test_probe_can_only_list_foreign_subscriptions_and_consumer_groups(matrix):
    def expected(name, listener):
        is_allowed = listener == "clients" and name in ("PopService/ListSubscriptions", "ConsumerGroupService/ListConsumerGroups")
        return None if is_allowed else for_principal_without_permission(name, listener)

    matrix.assert_rejected(matrix.cluster.principal("system:probe"), expected)


MONITOR = {
    *LISTS,
    REFLECTION,
    *(f"AdminService/{name}" for name in ("Status", "GetSlos", "GetChange")),
    *(f"ConsumerGroupService/{name}" for name in ("GetOffsets", "GetConsumerGroup", "ListConsumerGroups")),
    *(f"TransactionService/{name}" for name in ("ListTransactions", "ListHeldPartitions")),
    *"TopicService/GetTopic PopService/GetSubscription PopService/GetHistory LogService/FindIds LogService/ListSlowProducers".split(),
}
# All that each permission allows, beyond the calls of every principal.
CLUSTER_WIDE = {
    "monitor": MONITOR,
    "backup": {*MONITOR, *BACKUP_CALLS[:6], "PopService/Fetch", *(f"AccessService/List{name}" for name in ("Grants", "Quotas", "Revocations"))},
    "operate": {*MONITOR, "TransactionService/AbortTransaction", *(name for name in ADMIN if name.startswith("AdminService/"))}
    - {"AdminService/RecoverCluster", "AdminService/SetArchiveLocations"},
}


@pytest.mark.parametrize("permission", CLUSTER_WIDE)
def test_cluster_wide_permission_allows_only_its_task(dev_matrix, permission):
    def expected(name, listener):
        is_allowed = name in CLUSTER_WIDE[permission] and is_served(name, listener)
        return None if is_allowed or listener in ROLES else for_principal_without_permission(name, listener)

    dev_matrix.cluster.change_policy(f"acl grant only-{permission} {permission}")
    credential = dev_matrix.cluster.principal(f"only-{permission}")
    dev_matrix.assert_rejected(credential, expected)
    for name in sorted(CLUSTER_WIDE[permission]):
        # An empty request keeps a call from changing the cluster.
        listener, request = ("admin", {}) if name in ADMIN else ("clients", dev_matrix.requests[name])
        code = outcome(lambda: call(credential, dev_matrix.address(listener), name, **request))
        assert code == "OK" or (name in ADMIN and code not in (UNAUTHENTICATED, DENIED)), f"{name}: {code}"


def test_client_certificate_without_permission_is_rejected(matrix, tmp_path):
    certs = matrix.cluster.certs
    # A common name does not make a node.
    certs.authority().issue(tmp_path, f"{ID}.{certs.cluster}.trunkline.internal")
    matrix.assert_rejected(Credential(certs.ca, certificate=tmp_path), for_principal_without_grants)


@pytest.mark.parametrize("kind", ["token", "certificate"])
def test_superuser_cannot_make_internal_calls(matrix, kind, tmp_path):
    def expected(name, listener):
        if name in HEALTH or is_served(name, listener) and listener not in ROLES:
            return None
        return {UNAUTHENTICATED, DENIED} if listener in ROLES else {DENIED, "UNIMPLEMENTED"}

    certificate = Credential(matrix.cluster.ca, certificate=matrix.cluster.certs.authority().issue(tmp_path, "admin"))
    matrix.assert_rejected(matrix.cluster.admin() if kind == "token" else certificate, expected)


@pytest.mark.parametrize("role", sorted(EVERY_NODE))
def test_wrong_role_is_rejected(matrix, role):
    def expected(name, listener):
        if name in HEALTH or name in INTERNAL and may_call(name, listener, role):
            return None
        if listener not in ROLES:
            return {UNAUTHENTICATED, DENIED}
        return {DENIED} if is_served(name, listener) else {DENIED, "UNIMPLEMENTED"}

    matrix.assert_rejected(matrix.cluster.certs.node(role), expected)


def test_node_named_like_the_superuser_is_no_principal(matrix, tmp_path):
    def expected(name, listener):
        return None if name in HEALTH or listener in ROLES else {UNAUTHENTICATED, DENIED}

    certs = matrix.cluster.certs
    certs.authority().issue_node(tmp_path, certs.cluster, EVERY_NODE, subject="admin")
    matrix.assert_rejected(certs.node(tmp_path), expected)


def test_push_role_cannot_read_messages(matrix):
    def records(role):
        credential, request = matrix.cluster.certs.node(role), matrix.requests["StoreService/Read"]
        return call(credential, matrix.address(STORE), "StoreService/Read", **request).batches

    assert len(wait_until(lambda: records(POP))) == 1
    assert not records(PUSH)


def test_right_credential_passes_the_check(matrix):
    """The control for the tests above. Empty requests keep most of these calls from doing anything."""
    cluster, rejected = matrix.cluster, []
    for listener, address in matrix.listeners:
        for caller in sorted(EVERY_NODE) if listener in ROLES else ["admin", "root"]:
            credential = cluster.certs.node(caller) if listener in ROLES else cluster.principal(caller)
            with credential.channel(address) as channel:
                BY_NAME["Health/Check"].call(channel, {})
                for method in METHODS:
                    if is_served(method.name, listener) and (listener not in ROLES or may_call(method.name, listener, caller)):
                        code = outcome(lambda: method.call(channel, {}, timeout=2))
                        if code in (UNAUTHENTICATED, DENIED, "UNIMPLEMENTED"):
                            rejected.append(f"{method.name} on {listener} as {caller}: {code}")
    assert not rejected, "\n".join(rejected)


CHANGES = {
    "PushService": "Push PushStream",
    "PopService": "Subscribe Pop Ack Nack Release Seek UpdateSubscription DeleteSubscription",
    "TopicService": "CreateTopic UpdateTopic DeleteTopic",
    "ConsumerGroupService": "CommitOffsets ResetOffsets DeleteOffsets UpdateConsumerGroup DeleteConsumerGroup",
    "TransactionCoordinatorService": "ChangeTransaction",
    "OffsetService": "ChangeConsumerGroup",
    "AccessService": "Grant Revoke SetPrincipalQuota SetPrefixQuota AddRevocation",
    "MapService": "ChangePolicy",
    "PositionService": "CreateSubscription CommitAll SeekSubscription UpdateSubscription DeleteSubscription",
    "PopPeerService": "ForwardPop ForwardAck",
    "StoreService": "Append",
    "OrderService": "CreateTopic UpdateTopic DeleteTopic DeclareDatacenter BeginRestore",
    "AdminService": "DeclareDatacenter Cut StopNode",
}
UNDO = {
    "DeclareDatacenter": ("datacenters", "declare-recovered", "sea"),
    "Cut": ("heal", "sea"),
    "StopNode": ("start", "sea-store-2"),
}


@pytest.mark.parametrize("name", [f"{service}/{name}" for service, names in CHANGES.items() for name in names.split()])
def test_accepted_request_has_a_visible_effect(dev_matrix, name):
    """The control for "without effect": the same requests change the compared state if the caller may make them."""
    cluster, target = dev_matrix.cluster, Target(dev_matrix.cluster, with_large_message=False)
    request, before = target.requests(dev_matrix.address(POSITION))[name], target.state()
    listener, address = next(one for one in dev_matrix.listeners if is_served(name, one[0]))
    credential = cluster.certs.node(min(INTERNAL[name][1])) if name in INTERNAL else cluster.admin()
    # Only one of the two stores is the topic's primary.
    addresses = [address, f"127.0.0.1:{cluster.base_port + 7}"] if listener == STORE else [address]
    outcomes = [outcome(lambda: call(credential, address, name, **request)) for address in addresses]
    assert "OK" in outcomes
    wait_until(lambda: target.state() != before)
    if undo := UNDO.get(name.split("/")[1]):
        cluster.cli(*undo)
        wait_until(lambda: not target.state()["stopped"])


def test_only_the_health_page_is_anonymous(matrix):
    cluster = matrix.cluster
    callers = [PLAINTEXT, Credential(cluster.ca), cluster.principal("admin", ttl=-HOUR)]
    for address in (address for listener, address in matrix.listeners if listener == "admin"):
        # An earlier test may just have restarted a store.
        wait_until(lambda: [http_get(address, "/health", caller)[0] for caller in callers] == [200, 200, 200])
        for path in ("/", "/metrics"):
            assert [http_get(address, path, caller)[0] for caller in callers] == [400, 401, 401]
        assert http_get(address, "/metrics", cluster.principal("stranger"))[0] == 200


def test_policy_changes_need_the_message_id_role(serve_matrix):
    cluster = serve_matrix.cluster
    front, voter = (cluster.listen[name]["admin"] for name in ("nyc-front", "nyc-id"))
    with fails("UNAVAILABLE") as raised:
        call(cluster.admin(), front, "AccessService/Grant", principal="late", permissions=["PERMISSION_ADMIN"])
    assert "message-id" in raised.value.message
    cluster.cli("acl", "grant", "late", "push", "--prefix", "late.", "--admin", f"{front},{voter}")
    assert "late." in cluster.cli("acl", "list", "late").stdout
