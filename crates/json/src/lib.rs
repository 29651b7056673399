//! The JSON form of the HTTP API, of the command line's `--json`, and of exports. It is derived from the protos, so a new field
//! needs no change here, unless its default value has a special meaning, or it belongs to the content of a message.
//!
//! It is the [JSON mapping of protobuf](https://protobuf.dev/programming-guides/json/), with these differences:
//!
//! - Enum values have the short names of the command line, such as `on-next-pop`.
//! - A duration in a request can have any of the units `ms`, `s`, `m`, `h` and `d`.
//! - A request must have exactly the names and types of the OpenAPI document.
//! - A response also has the fields whose values are the defaults, unless such a value stands for "none" or "unknown".
//! - A received message is one object. The payload of a message is text if possible.
//! - The fields for encoded batches do not exist.
//!
//! The REST form of the Google Cloud Pub/Sub API has the unchanged mapping, and shares only the parsing and the errors.

mod content;
mod error;
mod fields;
mod read;
mod write;

pub use content::content_from_json;
pub use error::{describe_error, http_status, standard_http_status};
pub use fields::{CONTENT_FIELDS, STATUS, fields_of, omits_default, written_fields};
pub use read::{
    Element, Scalar, decode, from_json, normalize, parse_body, parse_duration, parse_number, shorten,
};
pub use write::{encoded_to_json, json_name, report_to_json, to_json, with_fields, write_line};
