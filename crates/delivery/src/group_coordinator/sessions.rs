//! The state of the members that is never saved: their timers, their waiting calls and their progress in a rebalance.

use std::collections::BTreeMap;

use trunkline_api::v1::Member;

use super::members;
use super::outbox::CallId;

#[derive(Debug, Default)]
struct Session {
    timeout_ms: u64,
    /// Does not apply while a call waits.
    expires_ms: u64,
    call: Option<CallId>,
    /// Whether the member has joined in this join phase or, in the other phases, has synced in this generation.
    has_called: bool,
}

/// One session per member, by member ID.
#[derive(Debug, Default)]
pub(super) struct Sessions(BTreeMap<String, Session>);

impl Sessions {
    /// Creates or renews the session of `member`, with its current timeout.
    pub(super) fn start(&mut self, member: &Member, now_ms: u64) {
        let session = self.0.entry(member.member_id.clone()).or_default();
        session.timeout_ms = members::session_timeout_ms(member);
        session.expires_ms = now_ms + session.timeout_ms;
    }

    pub(super) fn renew(&mut self, member_id: &str, now_ms: u64) {
        if let Some(session) = self.0.get_mut(member_id) {
            session.expires_ms = now_ms + session.timeout_ms;
        }
    }

    pub(super) fn rename(&mut self, from: &str, to: &str) {
        let session = self.0.remove(from).expect("every member has a session");
        self.0.insert(to.to_owned(), session);
    }

    pub(super) fn remove(&mut self, member_id: &str) {
        let session = self.0.remove(member_id).expect("every member has a session");
        assert!(session.call.is_none(), "a waiting call must be answered");
    }

    pub(super) fn wait(&mut self, member_id: &str, call: CallId) {
        let session = self.0.get_mut(member_id).expect("every member has a session");
        assert!(session.call.is_none(), "a waiting call must be answered");
        (session.call, session.has_called) = (Some(call), true);
    }

    /// Removes the member's waiting call, if it has one, and then renews its session.
    pub(super) fn take_call(&mut self, member_id: &str, now_ms: u64) -> Option<CallId> {
        let call = self.0.get_mut(member_id)?.call.take()?;
        self.renew(member_id, now_ms);
        Some(call)
    }

    /// Makes all members [missing](Self::missing) until their next call.
    pub(super) fn start_phase(&mut self) {
        for session in self.0.values_mut() {
            assert!(session.call.is_none(), "no call waits across phases");
            session.has_called = false;
        }
    }

    pub(super) fn caller_of(&self, call: CallId) -> Option<String> {
        self.select(|session| session.call == Some(call)).pop()
    }

    pub(super) fn waiting(&self) -> Vec<String> {
        self.select(|session| session.call.is_some())
    }

    /// Returns the members that have yet to join or sync.
    pub(super) fn missing(&self) -> Vec<String> {
        self.select(|session| !session.has_called)
    }

    pub(super) fn expired(&self, now_ms: u64) -> Vec<String> {
        self.select(|session| session.call.is_none() && session.expires_ms <= now_ms)
    }

    pub(super) fn next_expiry_ms(&self) -> Option<u64> {
        self.0.values().filter(|session| session.call.is_none()).map(|session| session.expires_ms).min()
    }

    /// Returns `current` if it has joined. Otherwise returns the member whose join has waited longest, or any that has joined.
    pub(super) fn choose_leader(&self, current: &str) -> Option<String> {
        let joined = self.0.iter().filter(|(_, session)| session.has_called);
        let leader =
            joined.min_by_key(|(id, session)| (id.as_str() != current, session.call.is_none(), session.call));
        leader.map(|(id, _)| id.clone())
    }

    fn select(&self, predicate: impl Fn(&Session) -> bool) -> Vec<String> {
        self.0.iter().filter(|(_, session)| predicate(session)).map(|(id, _)| id.clone()).collect()
    }
}
