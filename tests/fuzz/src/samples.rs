//! Valid calls, messages and field values, recorded from a healthy cluster, and the edits that make cases of them.
//!
//! The simulation is deterministic, so the recorded IDs, tokens and receipts are valid in every new cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::encoding::WireType;
use prost_types::field_descriptor_proto::Type;

use crate::input::Input;
use crate::schema::{self, Field, METHODS, Method, Tree, Value};

/// Larger messages are not used as samples, because they would make cases slow.
const SAMPLE_BYTES_MAX: usize = 8_192;
/// Requests that are kept from the start of a recorded stream.
const FRAMES_MAX: usize = 4;
/// Values that are kept for each field name.
const VALUES_MAX: usize = 32;
/// An edit that would make a message larger is dropped.
const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// One call or stream, as bytes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Call {
    pub(crate) path: &'static str,
    pub(crate) address: String,
    pub(crate) requests: Vec<Bytes>,
    pub(crate) responses: Vec<Bytes>,
}

#[derive(Debug, Default)]
pub(crate) struct Samples {
    /// The addresses that serve each method.
    pub(crate) servers: BTreeMap<&'static str, Vec<String>>,
    /// For each method, the latest call of each shape to each address.
    calls: BTreeMap<&'static str, BTreeMap<(String, u64), Vec<Tree>>>,
    /// For each type, the latest message of each shape.
    messages: BTreeMap<&'static str, BTreeMap<u64, Tree>>,
    /// By field name, and by whether the values are numbers.
    values: BTreeMap<(&'static str, bool), Vec<Value>>,
}

impl Samples {
    pub(crate) fn learn(&mut self, call: &Call) {
        let method = METHODS.iter().find(|method| method.path == call.path).expect("it is in proto/");
        let mut decode = |name, frames: &[Bytes]| {
            let small = frames.iter().filter(|frame| frame.len() <= SAMPLE_BYTES_MAX);
            let trees: Vec<_> = small.filter_map(|frame| Tree::decode(name, frame)).collect();
            trees.iter().for_each(|tree| self.learn_message(name, tree));
            trees
        };
        decode(method.response, &call.responses);
        let mut requests = decode(method.request, &call.requests);
        requests.truncate(FRAMES_MAX);
        if let Some(first) = requests.first() {
            self.calls.entry(call.path).or_default().insert((call.address.clone(), first.shape()), requests);
        }
    }

    fn learn_message(&mut self, name: &'static str, tree: &Tree) {
        self.messages.entry(name).or_default().insert(tree.shape(), tree.clone());
        for (field, value) in &tree.0 {
            if let Value::Message(inner) = value {
                self.learn_message(field.type_name(), inner);
                continue;
            }
            let known = self.values.entry(key(field)).or_default();
            if !known.contains(value) {
                known.insert(0, value.clone());
                known.truncate(VALUES_MAX);
            }
        }
    }

    /// Returns whether the healthy cluster used `method`.
    pub(crate) fn has_calls(&self, method: &Method) -> bool {
        self.calls.contains_key(method.path.as_str())
    }

    /// Builds a call of `method`: a recorded one if there is any, with the edits that `input` chooses.
    pub(crate) fn call(&self, method: &'static Method, map_version: u64, input: &mut Input<'_>) -> Call {
        let path = method.path.as_str();
        let servers = self.servers.get(path).unwrap_or_else(|| panic!("no node serves {path}"));
        let (mut address, mut frames) = match self.calls.get(path).and_then(|calls| input.pick(calls)) {
            Some(((address, _), frames)) => (address, frames.clone()),
            None => (&servers[input.below(servers.len())], vec![self.first_request(method, input)]),
        };
        frames.iter_mut().for_each(|frame| set_map_version(frame, map_version));
        let mut damaged = None;
        for _ in 0..input.below(6) {
            let at = input.below(frames.len());
            match input.below(16) {
                15 => damaged = Some(at),
                14 => address = &servers[input.below(servers.len())],
                13 => frames.truncate(at + 1),
                10..=12 if method.is_stream => frames.insert(at + 1, self.message(method.request, input)),
                _ => self.edit(method.request, &mut frames[at], input),
            }
        }
        let mut requests: Vec<_> = frames.iter().map(Tree::encode).collect();
        if let Some(frame) = damaged.and_then(|at| requests.get_mut(at)) {
            *frame = if input.below(4) == 3 { input.raw().to_vec() } else { input.mutated(frame) };
        }
        let requests = requests.into_iter().map(Bytes::from).collect();
        Call { path, address: address.clone(), requests, responses: Vec::new() }
    }

    /// Builds the first request of a method that has no recorded call.
    fn first_request(&self, method: &Method, input: &mut Input<'_>) -> Tree {
        let mut request = self.message(method.request, input);
        // A sample that was recorded inside another message has no envelope of its own.
        for field in schema::fields(method.request).iter().filter(|field| field.name() == "envelope") {
            request.0.push((field, self.value(field, input)));
        }
        request
    }

    /// Returns a recorded message of the type `name`, or one that is built from the values of other messages.
    fn message(&self, name: &str, input: &mut Input<'_>) -> Tree {
        if let Some(tree) = self.messages.get(name).and_then(|trees| input.pick(trees.values())) {
            return tree.clone();
        }
        let mut tree = Tree::default();
        for field in schema::fields(name) {
            if input.below(4) < 3 {
                tree.0.push((field, self.value(field, input)));
            }
        }
        tree
    }

    /// Returns a plausible value of `field`.
    fn value(&self, field: Field, input: &mut Input<'_>) -> Value {
        if field.r#type() == Type::Message {
            return Value::Message(self.message(field.type_name(), input));
        }
        match self.values.get(&key(field)).and_then(|values| input.pick(values)) {
            Some(value) => value.clone(),
            None if key(field).1 => Value::Number(input.number()),
            None => Value::Bytes(input.raw().to_vec()),
        }
    }

    /// Changes one field of `tree`, which has the type `name`, or of a message in it.
    pub(crate) fn edit(&self, name: &str, tree: &mut Tree, input: &mut Input<'_>) {
        // Most edits go to a field that is present, because adding another member of a oneof replaces the message.
        let present = if input.below(4) < 3 { input.pick(0..tree.0.len()) } else { None };
        let Some(at) = present.or_else(|| {
            let field = input.pick(schema::fields(name))?;
            tree.0.push((field, self.value(field, input)));
            Some(tree.0.len() - 1)
        }) else {
            return;
        };
        let (field, value) = &mut tree.0[at];
        match (input.below(16), value) {
            (15, _) => drop(tree.0.remove(at)),
            (14, _) if schema::is_repeated(field) => {
                let copy = Tree(vec![tree.0[at].clone()]);
                let copies = input.pick([1, 2, 100, 1_001]).unwrap_or(1);
                let room = MESSAGE_BYTES_MAX.saturating_sub(tree.encode().len()) / copy.encode().len();
                tree.0.extend(vec![copy.0[0].clone(); copies.min(room)]);
            }
            (12..=14, value) => *value = self.value(field, input),
            (_, Value::Message(inner)) => self.edit(field.type_name(), inner, input),
            (11, value) => {
                let alike: Vec<_> = self.values.iter().filter(|(other, _)| other.1 == key(field).1).collect();
                if let Some(other) = input.pick(alike).and_then(|(_, values)| input.pick(values)) {
                    *value = other.clone();
                }
            }
            (0..=7, Value::Number(number)) => *number = input.number(),
            (_, Value::Number(number)) => {
                *number = number.wrapping_add_signed(input.byte().cast_signed().into())
            }
            (0..=7, Value::Bytes(bytes)) => input.mutate(bytes),
            (8, Value::Bytes(bytes)) => *bytes = input.filler(),
            (_, Value::Bytes(bytes)) => *bytes = input.raw().to_vec(),
        }
    }
}

/// Updates the envelope of `request`. Nodes reject the recorded one after a case has changed the cluster map.
fn set_map_version(request: &mut Tree, version: u64) {
    for (field, value) in &mut request.0 {
        if let (".trunkline.internal.v1.Envelope", Value::Message(envelope)) = (field.type_name(), value) {
            let found = envelope.0.iter_mut().filter(|(field, _)| field.name() == "map_version");
            found.for_each(|(_, value)| *value = Value::Number(version));
        }
    }
}

/// Fields that hold the same kind of value under different names share their samples.
fn key(field: Field) -> (&'static str, bool) {
    let name = match field.name() {
        "tokens" | "ack_tokens" | "acks" | "releases" => "token",
        "old" | "new" => "node",
        other => other,
    };
    (name, schema::wire_type(field) != WireType::LengthDelimited)
}
