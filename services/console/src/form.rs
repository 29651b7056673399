//! The fields of forms: their parsers, and the errors that name and mark one.
//!
//! An error belongs to a field if its message starts with that field's label and a colon.

use std::fmt::Display;

use maud::{Markup, html};
use trunkline_api::{Code, Status};
use trunkline_client::StartAt;
use trunkline_types::limits::PARTITIONS_MAX;
use trunkline_types::{Partition, PartitionedId};

use crate::layout::with_code;

/// The placeholder of a field that [`position`] parses.
pub(crate) const POSITION_EXAMPLES: &str = "earliest, latest, 1042, 2h ago or 2027-01-15T08:00:00Z";

/// The parts of the servers' errors that are meant for the CLI, each with its replacement.
const CLI_ADVICE: [(&str, &str); 2] = [
    ("(--retain-forever --retention-bytes 0)", "(set “Retain forever”, and clear “Retention bytes”)"),
    ("add --take-ownership to `trunkline subscriptions update`", "set “Take ownership”"),
];

/// Returns an error that belongs to the field with this `label`.
pub(crate) fn invalid(label: &str, problem: impl Display) -> Status {
    Status::invalid_argument(format!("{label}: {problem}"))
}

/// The state of one field after a form was sent. It renders as the field's problem, if there is one.
#[derive(Clone, Copy)]
pub(crate) struct Mark<'a>(Option<&'a str>);

impl<'a> Mark<'a> {
    pub(crate) fn new(label: &str, error: Option<&'a Status>) -> Self {
        Self(error.and_then(|error| error.message().strip_prefix(label)?.strip_prefix(": ")))
    }

    /// Returns the value of the attribute `aria-invalid`.
    pub(crate) fn invalid(self) -> Option<&'static str> {
        self.0.map(|_| "true")
    }
}

impl maud::Render for Mark<'_> {
    fn render(&self) -> Markup {
        html! { @if let Some(problem) = self.0 { small.problem { (with_code(problem)) } } }
    }
}

/// A field with one line of text.
#[derive(Default)]
pub(crate) struct Input<'a> {
    pub(crate) label: &'a str,
    pub(crate) name: &'a str,
    pub(crate) value: &'a str,
    pub(crate) placeholder: &'a str,
    pub(crate) is_required: bool,
}

impl<'a> Input<'a> {
    pub(crate) fn required(label: &'a str, name: &'a str, value: &'a str) -> Self {
        Self { label, name, value, placeholder: "", is_required: true }
    }

    /// Returns the field, which is marked if `error` belongs to it.
    pub(crate) fn render(&self, error: Option<&Status>) -> Markup {
        let mark = Mark::new(self.label, error);
        html! {
            label {
                (self.label)
                input name=(self.name) value=(self.value) placeholder=(self.placeholder) required[self.is_required]
                    aria-invalid=[mark.invalid()];
                (mark)
            }
        }
    }
}

/// Returns the field `partition` for a topic that has `count` of them. Its empty value selects all.
pub(crate) fn partition_choice(count: u32, value: &str, error: Option<&Status>) -> Markup {
    let mark = Mark::new("Partition", error);
    html! {
        label {
            "Partition"
            select name="partition" aria-invalid=[mark.invalid()] {
                option value="" { "all" }
                @for number in 0..count { option value=(number) selected[value.parse() == Ok(number)] { (number) } }
            }
            (mark)
        }
    }
}

/// Returns a server's `error` in the words of a form. `label_of` returns the form's word for a name of the API, such as
/// `options.retry.max`. An invalid argument belongs to the field that its first word names.
pub(crate) fn relabel(error: &Status, label_of: impl Fn(&str) -> Option<String>) -> Status {
    let message =
        CLI_ADVICE.iter().fold(error.message().to_owned(), |message, (old, new)| message.replace(old, new));
    let is_invalid = matches!(error.code(), Code::InvalidArgument | Code::OutOfRange);
    let mut words = Vec::new();
    for (index, word) in message.split(' ').enumerate() {
        let name = word.trim_end_matches([',', ';', ':', '.']);
        // Other names, such as `topic`, are also ordinary words.
        let is_api_name = name.contains(['_', '.']) || name.chars().all(char::is_uppercase);
        words.push(match label_of(name) {
            Some(label) if index == 0 && is_invalid => format!("{label}:"),
            Some(label) if is_api_name => format!("“{label}”{}", &word[name.len()..]),
            _ => word.to_owned(),
        });
    }
    Status::new(error.code(), words.join(" "))
}

/// Like [`relabel`], for a form with the fields Topic, Partition and Position.
pub(crate) fn relabel_position(error: &Status) -> Status {
    relabel(error, |name| match name.split('.').next()? {
        "topic" => Some("Topic".to_owned()),
        "partition" => Some("Partition".to_owned()),
        "to" => Some("Position".to_owned()),
        _ => None,
    })
}

/// Parses the field `partition`. Returns `None` if it is empty or `all`.
pub(crate) fn partition(text: &str) -> Result<Option<Partition>, Status> {
    if matches!(text.trim(), "" | "all") {
        return Ok(None);
    }
    let parsed = text.trim().parse::<u32>().ok().and_then(Partition::new);
    parsed.map(Some).ok_or_else(|| invalid("Partition", format!("expected a number below {PARTITIONS_MAX}")))
}

/// Parses a position in one partition. It also accepts a time as the pages show it.
pub(crate) fn start(text: &str) -> Result<StartAt, String> {
    let text = text.trim();
    if let Some(age) = text.strip_suffix(" ago") {
        let parsed = age.parse::<StartAt>().ok().filter(|at| matches!(at, StartAt::Ago(_)));
        return parsed.ok_or_else(|| "expected an age with a unit, such as 2h ago".to_owned());
    }
    let as_shown = || text.trim_end_matches(" UTC").replacen(' ', "T", 1).parse::<StartAt>();
    text.parse::<StartAt>().or_else(|_| as_shown()).map_err(|error| error.to_string())
}

/// Parses the position in the field with this `label`. Returns it with the `selected` partition, or with that of an ID
/// such as `1:5`.
pub(crate) fn position(
    label: &str,
    text: &str,
    selected: Option<Partition>,
) -> Result<(Option<Partition>, StartAt), Status> {
    let named =
        text.trim().parse::<PartitionedId>().ok().filter(|named| text.contains(':') && named.id.0 > 0);
    let Some(PartitionedId { partition, id }) = named else {
        return Ok((selected, start(text).map_err(|problem| invalid(label, problem))?));
    };
    match selected {
        Some(other) if other != partition => Err(invalid(
            label,
            format!("this ID is in partition {partition}, but partition {other} is selected"),
        )),
        _ => Ok((Some(partition), StartAt::MessageId(id.0))),
    }
}

/// Parses `name=value`, without the spaces around both. Returns `None` if there is no name.
pub(crate) fn pair(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.split_once('=')?;
    Some((name.trim(), value.trim())).filter(|(name, _)| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn positions_are_accepted_as_the_pages_show_them() {
        let one = Partition::new(1);
        for (text, selected, expected) in [
            ("1:5", None, Some((one, StartAt::MessageId(5)))),
            (" 1:5 ", one, Some((one, StartAt::MessageId(5)))),
            ("5", one, Some((one, StartAt::MessageId(5)))),
            ("1970-01-01 00:00:07 UTC", None, Some((None, StartAt::Time(7_000)))),
            ("2 h ago", None, Some((None, StartAt::Ago(Duration::from_hours(2))))),
            ("2:5", one, None),
            ("1:0", None, None),
            ("7 ago", None, None),
        ] {
            assert_eq!(position("From", text, selected).ok(), expected, "{text}");
        }
    }

    #[test]
    fn error_marks_only_the_field_that_it_names() {
        let error = relabel_position(&Status::out_of_range("to.message_id is 9, which is too high"));
        let field = |label| Input::required(label, "name", "9").render(Some(&error)).into_string();
        assert!(field("Position").contains(r#"aria-invalid="true"><small class="problem">is 9, which"#));
        assert!(!field("Partition").contains("aria-invalid"));
    }
}
