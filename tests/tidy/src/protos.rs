//! Checks protobuf files against the rules of buf's STANDARD set that affect readability.

use crate::Violation;
use crate::tree::File;

/// Returns the style violations in a `.proto` file.
pub fn check(file: &File) -> Vec<Violation> {
    let mut violations = package(file);
    let mut previous = "";
    let mut in_enum = false;
    for (at, line) in file.text.lines().enumerate() {
        let line = line.trim();
        let mut report = |message: String| violations.push(format!("{}:{}: {message}", file.path, at + 1));
        if let Some(name) = declared_name(line, "service") {
            if !name.ends_with("Service") {
                report(format!("service {name} must end in Service"));
            }
            if !previous.starts_with("//") {
                report(format!("service {name} needs a comment that names the role that serves it"));
            }
        } else if is_public(file) && line.starts_with("rpc ") {
            method(line).into_iter().for_each(&mut report);
        } else if declared_name(line, "enum").is_some() {
            in_enum = true;
        } else if in_enum && line.contains(" = 0;") && !line.contains("_UNSPECIFIED = 0;") {
            report("the zero of an enum must be its _UNSPECIFIED".into());
        } else if let Some(name) = field(line)
            && (name != name.to_lowercase() && !in_enum)
        {
            report(format!("field {name} must be lower_snake_case"));
        }
        in_enum &= line != "}";
        previous = line;
    }
    violations
}

fn is_public(file: &File) -> bool {
    file.path.contains("trunkline/v1/")
}

/// Checks that the package matches the directory, as the generated code and reflection expect.
fn package(file: &File) -> Vec<Violation> {
    let folder = file.path.rsplit_once('/').map_or("", |(folder, _)| folder);
    let expected = folder.trim_start_matches("proto/").replace('/', ".");
    let is_there = file.text.lines().any(|line| line.trim() == format!("package {expected};"));
    let violation = || format!("{}: the package must be {expected}", file.path);
    (!is_there).then(violation).into_iter().collect()
}

fn declared_name<'a>(line: &'a str, keyword: &str) -> Option<&'a str> {
    line.strip_prefix(keyword)?.strip_prefix(' ')?.split([' ', '{']).next()
}

/// Checks that a method's request and response messages are named after it.
fn method(line: &str) -> Option<Violation> {
    let (name, rest) = line.strip_prefix("rpc ")?.split_once('(')?;
    let (request, rest) = rest.split_once(')')?;
    let response = rest.split_once('(')?.1.split(')').next()?;
    let bare = |message: &str| message.trim_start_matches("stream ").trim().to_owned();
    let is_right = bare(request) == format!("{name}Request") && bare(response) == format!("{name}Response");
    (!is_right).then(|| format!("method {name} must take {name}Request and return {name}Response"))
}

fn field(line: &str) -> Option<&str> {
    if ["//", "option", "reserved", "syntax", "import", "package"].iter().any(|word| line.starts_with(word)) {
        return None;
    }
    let (declared, _) = line.split_once(" = ")?;
    declared.rsplit(' ').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "
        package trunkline.v1;
        // Served by push.
        service PushService {
          rpc Push(PushRequest) returns (PushResponse);
          rpc PushStream(stream PushStreamRequest) returns (stream PushStreamResponse);
        }
        message PushRequest {
          repeated bytes payload = 1;
          AckLevel ack_level = 2;
        }
        enum AckLevel {
          ACK_LEVEL_UNSPECIFIED = 0;
          ACK_LEVEL_NONE = 1;
        }
    ";

    fn violations(text: &str) -> Vec<Violation> {
        check(&File { path: "proto/trunkline/v1/push.proto".into(), text: text.into() })
    }

    #[test]
    fn valid_proto_passes() {
        assert_eq!(violations(GOOD), Vec::<String>::new());
    }

    #[test]
    fn style_violations_are_reported() {
        for (old, new) in [
            ("trunkline.v1;", "trunkline.v2;"),
            ("service PushService", "service Pushing"),
            ("// Served by push.", ""),
            ("(PushRequest)", "(Request)"),
            ("(PushResponse)", "(google.protobuf.Empty)"),
            ("(stream PushStreamRequest)", "(stream PushRequest)"),
            ("ACK_LEVEL_UNSPECIFIED", "ACK_LEVEL_DEFAULT"),
            ("bytes payload", "bytes payLoad"),
        ] {
            let found = violations(&GOOD.replacen(old, new, 1));
            assert_eq!(found.len(), 1, "{new}: {found:?}");
        }
    }
}
