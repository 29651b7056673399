//! The checks that every call passes, and the resources that it holds.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use trunkline_api::trace::TraceContext;
use trunkline_api::{Code, Status, status};
use trunkline_rpc::spans::CallSpan;
use trunkline_rpc::{
    AuditRecord, Backpressure, CallClass, CallContext, Caller, Limits, Reservation, ResponseMeter,
};
use trunkline_types::access::Permission;
use trunkline_types::limits::OVERLOAD_RETRY;

use super::audit::CallRecord;
use super::connections::{Activity, Connection};
use super::credential::Credential;
use super::peer::{KAFKA_SIGN_IN, SIGN_IN};
use crate::bounds::too_large;

/// How long a message of a stream waits for capacity in the request budget.
const REQUEST_WAIT: Duration = Duration::from_secs(1);

/// The facts about a call that are known before its request is read.
#[derive(Clone, Copy, Debug)]
pub struct CallHead<'a> {
    /// The name of the method in the role table and in the audit log, such as `/trunkline.v1.PushService/Push`.
    pub method: &'a str,
    /// The limits of the method.
    pub limits: Limits,
    /// The permissions of which a principal needs one, on any topic. If it is empty, a listener for clients
    /// accepts any permission, and an admin listener only admin.
    pub permissions: &'a [Permission],
    /// Whether every call of the method gets an audit record. Otherwise only a denial does.
    pub is_audited: bool,
    /// The client's address according to a proxy.
    pub forwarded_for: Option<IpAddr>,
    /// Whether the call has one request and one response.
    pub is_unary: bool,
    /// The trace context that the caller has sent.
    pub trace: Option<&'a TraceContext>,
}

/// A call that has been admitted. It holds its slot until it is dropped, so keep it until the response has ended.
#[derive(Debug)]
pub struct InFlight {
    call: Call,
    caller: Caller,
    credential: Credential,
    _slots: [Option<Reservation>; 2],
    _activity: Activity,
}

/// The memory budgets, the audit record and the span of one call. Clones refer to the same call.
///
/// An audited call whose last clone is dropped before [`Call::finish`] is recorded as cancelled.
#[derive(Clone, Debug)]
pub struct Call {
    account: Account,
    limits: Limits,
    /// Whether this is a health check or watch on a connection whose other calls need a credential.
    is_anonymous: bool,
    /// `None` if no outcome of the call would be recorded.
    record: Option<Arc<CallRecord>>,
    /// `None` if the call is not traced. The span ends with the last clone.
    span: Option<Arc<CallSpan>>,
}

/// One owner on one connection. A proxy's connection carries the calls of many.
#[derive(Clone, Debug)]
struct Account {
    connection: Arc<Connection>,
    owner: u64,
}

impl ResponseMeter for Account {
    fn reserve(&self, bytes: usize) -> Option<Reservation> {
        self.connection.reserve_response(self.owner, bytes)
    }

    fn reserve_buffers(&self, count: usize) -> Option<Reservation> {
        self.connection.limits()?.shared_buffers.try_reserve(self.owner, count)
    }

    fn headroom(&self) -> usize {
        self.connection.response_headroom(self.owner)
    }
}

impl InFlight {
    /// Admits a call, or rejects it and writes its audit record. `credential` is the result of
    /// [`Peer::authenticate`](super::Peer::authenticate).
    ///
    /// # Errors
    /// The first of these that applies:
    /// - The error in `credential`, or `UNAUTHENTICATED` if the credential is no longer valid.
    /// - `PERMISSION_DENIED` if the caller may not use the method on this listener.
    /// - `OVERLOADED` if the caller has too many connections, unread responses, or calls of the class in flight.
    pub fn admit(
        connection: Arc<Connection>,
        head: CallHead<'_>,
        credential: Result<Credential, Status>,
    ) -> Result<Self, Status> {
        let (_activity, peer) = (connection.start_call(), connection.peer());
        let mut caller = peer.caller(credential.as_ref().ok(), head.forwarded_for);
        let record = peer.start_record(head.method, head.is_audited, &caller);
        let is_anonymous = credential.as_ref().is_ok_and(Credential::is_anonymous);
        caller.record =
            record.clone().filter(|_| head.is_audited).map(|record| record as Arc<dyn AuditRecord>);
        let mut span = None;
        // Load balancers and tools call gRPC's own services all the time.
        if !head.method.starts_with("/grpc.") {
            let principal = caller.principal_tag();
            (caller.trace, span) =
                peer.traces().client_call(head.method, head.is_unary, head.trace, principal);
        }
        let span = span.map(Arc::new);
        let owner = if is_anonymous { connection.owner() } else { connection.owner_for(&caller) };
        let mut call =
            Call { account: Account { connection, owner }, limits: head.limits, is_anonymous, record, span };
        match credential.and_then(|credential| Ok((call.take_slots(head, &caller, &credential)?, credential)))
        {
            Ok((_slots, credential)) => Ok(Self { call, caller, credential, _slots, _activity }),
            Err(error) => call.finish(Err(error)),
        }
    }

    /// Sets [`Caller::connection_id`] and [`Caller::may_time_out_unnoticed`].
    pub(crate) fn set_connection_id(&mut self, id: Option<u64>, may_time_out_unnoticed: bool) {
        self.caller.connection_id = id;
        self.caller.may_time_out_unnoticed = may_time_out_unnoticed;
    }

    /// Returns the call's budgets and audit record.
    pub fn call(&self) -> &Call {
        &self.call
    }

    /// Returns the party that makes the call.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Returns the credential with which the call was admitted.
    pub fn credential(&self) -> &Credential {
        &self.credential
    }

    /// Returns the context for the call's handler. `trace` is the caller's `traceparent`. That of a client is replaced,
    /// because other nodes would record its spans without a limit.
    pub fn context(&self, deadline: Instant, mut trace: Option<String>) -> CallContext {
        if self.call.is_from_client() {
            trace = self.call.span.as_ref().and_then(|span| span.downstream());
        }
        let meter =
            self.call.is_from_client().then(|| Arc::new(self.call.account.clone()) as Arc<dyn ResponseMeter>);
        CallContext { deadline, trace, meter, caller: self.caller.clone() }
    }

    /// Runs the handler of a unary call. A stream uses [`Credential::while_valid`] instead.
    ///
    /// # Errors
    /// The handler's error, or the result of [`Limits::on_expiry`] if the credential has become invalid.
    pub async fn run<T>(&self, handler: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        // The caller may have sent the request long after the call was admitted.
        self.credential.check().map_err(|error| self.call.convert_expiry(error))?;
        // A client's other calls end soon, so they are not worth a timer.
        let may_wait = self.call.limits.class == CallClass::Poll || !self.call.is_from_client();
        if !may_wait {
            return handler.await;
        }
        self.credential.while_valid(handler).await.map_err(|error| self.call.convert_expiry(error))
    }
}

impl Call {
    /// Authorizes the caller, and takes the slots of the call. A listener that is not for clients limits only anonymous
    /// calls.
    fn take_slots(
        &mut self,
        head: CallHead<'_>,
        caller: &Caller,
        credential: &Credential,
    ) -> Result<[Option<Reservation>; 2], Status> {
        let connection = &self.account.connection;
        if self.is_anonymous {
            let is_watch = self.limits.class == CallClass::Poll;
            // Anonymous watches must not use the budgets of the polls.
            self.limits = Limits::new(CallClass::HealthCheck, Backpressure::None);
            return connection.anonymous_slots(is_watch);
        }
        credential.check()?;
        connection.peer().authorize(credential, head.method, head.permissions)?;
        let action = if head.method.starts_with("/kafka/") { KAFKA_SIGN_IN } else { SIGN_IN };
        connection.peer().record_sign_in(caller, action, credential);
        connection.claim(caller)?;
        if self.limits.backpressure != Backpressure::None {
            self.check_headroom()?;
        }
        let slot = connection.limits().map(|limits| limits.slot(self.limits.class, self.owner()));
        Ok([slot.transpose()?, None])
    }

    /// Records the `UNAUTHENTICATED` of a call that was admitted, and returns its form for the caller. Returns any other
    /// error unchanged.
    fn convert_expiry(&self, error: Status) -> Status {
        if error.code() != Code::Unauthenticated {
            return error;
        }
        if let Some(record) = &self.record {
            record.finish(Err(&error));
        }
        (self.limits.on_expiry)(error)
    }

    fn owner(&self) -> u64 {
        self.account.owner
    }

    /// Returns the meter that counts the call's responses until they are written.
    pub fn meter(&self) -> &dyn ResponseMeter {
        &self.account
    }

    /// Returns the connection on which the call has arrived.
    pub fn connection(&self) -> &Connection {
        &self.account.connection
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.limits
    }

    pub(crate) fn is_anonymous(&self) -> bool {
        self.is_anonymous
    }

    pub(crate) fn is_from_client(&self) -> bool {
        self.connection().limits().is_some()
    }

    /// Checks the size of one request message.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if `bytes` exceeds the method's limit.
    pub fn check_size(&self, bytes: usize) -> Result<(), Status> {
        let bytes_max = self.limits.message_bytes_max;
        if bytes > bytes_max { Err(status::invalid("request", too_large(bytes_max))) } else { Ok(()) }
    }

    /// Reserves memory for a request message or a part of it. With `may_wait`, waits up to one second for it.
    ///
    /// # Errors
    /// `OVERLOADED` if the caller has used up its share of the request budget of the call's class.
    pub async fn reserve_request(&self, bytes: usize, may_wait: bool) -> Result<Reservation, Status> {
        let budget = self.connection().request_budget(self.limits.class);
        let reservation = match budget.try_reserve(self.owner(), bytes) {
            None if may_wait => timeout(REQUEST_WAIT, budget.reserve(self.owner(), bytes)).await.ok(),
            reservation => reservation,
        };
        reservation.ok_or_else(|| self.requests_full())
    }

    /// Reserves memory for data that a client has sent on a stream, and that the handler has not read yet.
    pub(crate) fn reserve_unread(&self, bytes: usize) -> Result<Reservation, Status> {
        let budget = self.connection().limits().map(|limits| &limits.budgets(self.limits.class).unread);
        budget.and_then(|budget| budget.try_reserve(self.owner(), bytes)).ok_or_else(|| self.requests_full())
    }

    fn requests_full(&self) -> Status {
        match self.connection().limits() {
            Some(limits) => limits.requests_full(),
            None => status::overloaded("too many requests are incomplete; retry later", OVERLOAD_RETRY),
        }
    }

    /// Fails if the caller has used up its share of the response budget.
    fn check_headroom(&self) -> Result<(), Status> {
        match self.connection().limits() {
            Some(limits) if self.account.headroom() == 0 => Err(limits.responses_full()),
            _ => Ok(()),
        }
    }

    /// Sets the target in the record of an audited call. Call it before the handler runs, because the record of a failed
    /// call without a target is subject to a rate limit.
    pub fn set_target(&self, describe: impl FnOnce() -> String) {
        if let Some(record) = self.record.as_ref().filter(|record| record.is_administrative()) {
            record.add(&describe());
        }
    }

    /// Records `outcome` in the call's span. [`Self::finish`] includes this.
    pub(crate) fn trace_outcome(&self, outcome: Result<(), &Status>) {
        if let Some(span) = &self.span {
            span.set_outcome(outcome);
        }
    }

    /// Writes the audit record, if `outcome` needs one and none has been written. Returns the outcome for the caller.
    ///
    /// # Errors
    /// The error in `outcome`, or `OVERLOADED` for a response that [`Backpressure::Discard`] replaces.
    pub fn finish<T>(&self, mut outcome: Result<T, Status>) -> Result<T, Status> {
        if self.limits.backpressure == Backpressure::Discard {
            outcome = outcome.and_then(|response| self.check_headroom().map(|()| response));
        }
        if let Some(record) = &self.record {
            record.finish(outcome.as_ref().map(drop));
        }
        self.trace_outcome(outcome.as_ref().map(drop));
        outcome
    }
}

#[cfg(test)]
mod tests {
    use trunkline_api::status::{is_not_stored, reason, reason_of};
    use trunkline_cluster::OsProcess;

    use super::*;
    use crate::admission::connections::Connections;
    use crate::admission::limits::{ClientLimits, ClientOptions};
    use crate::admission::peer::{Peer, Presented};

    const PUSH: Limits = Limits::new(CallClass::Push, Backpressure::None);
    const BUDGET_BYTES: usize = 1_000;

    async fn connection(calls_max: usize) -> Arc<Connection> {
        let options =
            ClientOptions { calls_max, response_bytes_max: BUDGET_BYTES, ..ClientOptions::default() };
        let connections =
            Connections::new(OsProcess::new(|_| ()).process(), Some(ClientLimits::new(options)), false);
        let connection = connections.admit(None).await.unwrap().connection.clone();
        connection.set_peer(Peer::default());
        connection
    }

    fn admit(connection: &Arc<Connection>, limits: Limits) -> Result<InFlight, Status> {
        let head = CallHead {
            method: "Method",
            limits,
            permissions: &[],
            is_audited: false,
            forwarded_for: None,
            is_unary: true,
            trace: None,
        };
        InFlight::admit(connection.clone(), head, connection.peer().authenticate(Presented::Nothing))
    }

    #[tokio::test]
    async fn slot_is_held_until_the_call_is_dropped() {
        let connection = connection(1).await;
        let in_flight = admit(&connection, PUSH).unwrap();
        let error = admit(&connection, PUSH).unwrap_err();
        assert_eq!((reason_of(&error).as_deref(), is_not_stored(&error)), (Some(reason::OVERLOADED), true));
        assert!(admit(&connection, Limits::SHORT).is_ok(), "another class has its own slots");
        drop(in_flight);
        assert!(admit(&connection, PUSH).is_ok());
    }

    #[tokio::test]
    async fn unread_responses_block_polls_and_replace_only_bulk_reads() {
        let connection = connection(10).await;
        let all = [Limits::POLL, Limits::BULK_READ, PUSH, Limits::SHORT];
        let started = all.map(|limits| admit(&connection, limits).unwrap());
        let unread = connection.reserve(BUDGET_BYTES / 2);
        assert_eq!(all.map(|limits| admit(&connection, limits).is_ok()), [false, false, true, true]);
        assert_eq!(started.map(|started| started.call().finish(Ok(())).is_ok()), [true, false, true, true]);
        drop(unread);
        assert!(admit(&connection, Limits::POLL).is_ok());
    }
}
