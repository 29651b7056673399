//! While a cluster is upgraded, two versions speak to each other. So what is on the wire keeps its meaning: proto/ is held
//! against wire.txt, which says what was accepted last.

mod surface;

use std::{env, fs};

use prost::Message as _;
use prost_types::descriptor_proto::ReservedRange;
use prost_types::enum_descriptor_proto::EnumReservedRange;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, EnumValueDescriptorProto, FieldDescriptorProto,
    FileDescriptorProto, FileDescriptorSet, MethodDescriptorProto, OneofDescriptorProto,
    ServiceDescriptorProto,
};
use trunkline_wire::ALL_DESCRIPTORS as ALL;

use crate::surface::{breaks, parse, surface, text};

const ACCEPTED: &str = "wire.txt";
/// Set by `make wire`: `additions`, or `breaks` too.
const ACCEPT: &str = "TRUNKLINE_WIRE_ACCEPT";

#[test]
fn what_is_said_is_understood_by_the_version_before() {
    let now = surface(&FileDescriptorSet::decode(ALL).expect("descriptors of our own build"));
    let accepted = parse(&fs::read_to_string(ACCEPTED).expect(ACCEPTED));
    let accept = env::var(ACCEPT).unwrap_or_default();
    let broken = breaks(&accepted, &now);
    assert!(
        broken.is_empty() || accept == "breaks",
        "older versions misunderstand this (`make wire BREAK=1` accepts it):\n  {}",
        broken.join("\n  ")
    );
    if accept.is_empty() {
        assert!(accepted == now, "{ACCEPTED} lacks what is new: `make wire` adds it");
    } else {
        fs::write(ACCEPTED, text(&now)).expect(ACCEPTED);
    }
}

fn name(name: &str) -> Option<String> {
    Some(name.to_owned())
}

fn field(number: i32, kind: Type) -> FieldDescriptorProto {
    FieldDescriptorProto {
        name: Some(format!("field_{number}")),
        number: Some(number),
        label: Some(Label::Optional.into()),
        r#type: Some(kind.into()),
        ..FieldDescriptorProto::default()
    }
}

fn value(number: i32) -> EnumValueDescriptorProto {
    EnumValueDescriptorProto { name: Some(format!("TONE_{number}")), number: Some(number), options: None }
}

fn message(name: &str, field: Vec<FieldDescriptorProto>) -> DescriptorProto {
    DescriptorProto { name: Some(name.to_owned()), field, ..DescriptorProto::default() }
}

/// `rpc Echo(EchoRequest) returns (stream EchoResponse)`, and what it speaks of.
fn sample() -> FileDescriptorProto {
    let tone = FieldDescriptorProto { type_name: name(".trunkline.v1.Tone"), ..field(2, Type::Enum) };
    let reserved_range = vec![ReservedRange { start: Some(5), end: Some(7) }];
    let request = message("EchoRequest", vec![field(1, Type::String), tone]);
    let method = MethodDescriptorProto {
        name: name("Echo"),
        input_type: name(".trunkline.v1.EchoRequest"),
        output_type: name(".trunkline.v1.EchoResponse"),
        server_streaming: Some(true),
        ..MethodDescriptorProto::default()
    };
    FileDescriptorProto {
        package: name("trunkline.v1"),
        message_type: vec![
            DescriptorProto { reserved_range, ..request },
            message("EchoResponse", vec![field(1, Type::Uint32)]),
        ],
        enum_type: vec![EnumDescriptorProto {
            name: name("Tone"),
            value: vec![value(0), value(1)],
            ..EnumDescriptorProto::default()
        }],
        service: vec![ServiceDescriptorProto {
            name: name("EchoService"),
            method: vec![method],
            ..ServiceDescriptorProto::default()
        }],
        ..FileDescriptorProto::default()
    }
}

type Change = fn(&mut FileDescriptorProto);

fn broken_by(change: Change) -> Vec<String> {
    let of = |file| surface(&FileDescriptorSet { file: vec![file] });
    let mut changed = sample();
    change(&mut changed);
    breaks(&of(sample()), &of(changed))
}

#[test]
fn what_an_older_version_misunderstands_is_found() {
    let changes: [(Change, &str); 18] = [
        (|file| file.package = name("trunkline.v2"), "v1.EchoService Echo was takes"),
        (|file| file.service[0].name = name("SayService"), "EchoService Echo was takes"),
        (|file| file.service[0].method[0].name = name("Say"), "EchoService Echo was takes"),
        (
            |file| file.service[0].method[0].input_type = name(".trunkline.v1.Tone"),
            "is takes trunkline.v1.Tone",
        ),
        (
            |file| file.service[0].method[0].output_type = name(".trunkline.v1.Tone"),
            "returns stream trunkline.v1.Tone",
        ),
        (|file| file.service[0].method[0].client_streaming = Some(true), "is takes stream trunkline"),
        (|file| file.service[0].method[0].server_streaming = None, "returns trunkline.v1.EchoResponse"),
        (
            |file| file.message_type[0].field[0] = field(1, Type::Bytes),
            "EchoRequest   1 was string, and is bytes",
        ),
        (|file| file.message_type[0].field[0].number = Some(3), "EchoRequest   1 was string, and is gone"),
        (|file| drop(file.message_type[0].field.remove(0)), "EchoRequest   1 was string, and is gone"),
        (|file| file.message_type[1].field.clear(), "EchoResponse   1 was uint32, and is gone"),
        (|file| file.message_type[0].field[0].label = Some(Label::Repeated.into()), "is repeated string"),
        (
            |file| {
                file.message_type[0].oneof_decl =
                    vec![OneofDescriptorProto { name: name("what"), options: None }];
                file.message_type[0].field[0].oneof_index = Some(0);
            },
            "is string of oneof what",
        ),
        (
            |file| file.message_type[0].field[1].type_name = name(".trunkline.v1.Pitch"),
            "is trunkline.v1.Pitch",
        ),
        (|file| file.message_type[0].reserved_range.clear(), "EchoRequest   6 was reserved, and is gone"),
        (
            |file| {
                file.message_type[0].reserved_range.clear();
                file.message_type[0].field.push(field(5, Type::Bool));
            },
            "EchoRequest   5 was reserved, and is bool",
        ),
        (|file| drop(file.enum_type[0].value.pop()), "Tone   1 was value, and is gone"),
        (|file| file.enum_type[0].value[1].number = Some(2), "Tone   1 was value, and is gone"),
    ];
    for (change, complaint) in changes {
        let broken = broken_by(change);
        assert!(broken.iter().any(|line| line.contains(complaint)), "{complaint}: {broken:?}");
    }
}

#[test]
fn what_an_older_version_can_do_without_is_allowed() {
    let changes: [Change; 7] = [
        |file| file.message_type[0].field[0].name = name("other"),
        |file| file.message_type[0].field.push(field(3, Type::Bytes)),
        |file| {
            file.message_type[0].oneof_decl =
                vec![OneofDescriptorProto { name: name("_field_1"), options: None }];
            (file.message_type[0].field[0].oneof_index, file.message_type[0].field[0].proto3_optional) =
                (Some(0), Some(true));
        },
        |file| {
            let say = MethodDescriptorProto { name: name("Say"), ..file.service[0].method[0].clone() };
            file.service[0].method.push(say);
        },
        |file| file.enum_type[0].value.push(value(2)),
        |file| {
            drop(file.enum_type[0].value.pop());
            file.enum_type[0].reserved_range = vec![EnumReservedRange { start: Some(1), end: Some(1) }];
        },
        // The last that spoke of the enum is gone, so the enum may go.
        |file| {
            drop(file.message_type[0].field.pop());
            file.message_type[0].reserved_range.push(ReservedRange { start: Some(2), end: Some(3) });
            file.enum_type.clear();
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        assert_eq!(broken_by(change), Vec::<String>::new(), "change {number}");
    }
}

#[test]
fn a_surface_survives_its_text() {
    let surface = surface(&FileDescriptorSet { file: vec![sample()] });
    assert_eq!(parse(&text(&surface)), surface);
    assert!(text(&surface).contains("\ntrunkline.v1.EchoRequest   1 = string\n"), "{}", text(&surface));
}
