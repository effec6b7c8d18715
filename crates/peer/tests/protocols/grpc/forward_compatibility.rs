//! Compatibility with newer nodes whose messages contain unknown fields.
//!
//! The tests extend the real schema with a field of each wire type in every message, an extra case in every `oneof` and
//! an extra value in every enum. They send such messages to a real server and a real link.

use std::sync::Arc;

use bytes::Bytes;
use larder_core::{
    Error, ErrorKind, Member, Members, Version,
    peer::{PeerError, PeerMeta, PeerResponse, PeerWrite, WriteOp},
    testing::peer::{WriteHandler, deadline, found, get_request, write},
};
use larder_peer::grpc::proto::{self, Answer, Chunk, Frame, Request, answer::Outcome, condition::When, request::Op};
use prost::Message;
use protox::prost_reflect::{
    DescriptorPool, DynamicMessage, Kind, ReflectMessage, Value,
    prost_types::{
        DescriptorProto, EnumValueDescriptorProto, FieldDescriptorProto,
        field_descriptor_proto::{Label, Type},
    },
};

use crate::{
    node::{WALL_MS, link, node},
    raw::{Raw, RawNode, hello},
    schema,
};

/// The number of the first field that a newer node adds to a message.
const FIRST_ADDED_FIELD: i32 = 1_000;

/// The value that a newer node adds to each enumeration.
const ADDED_ENUM_VALUE: i32 = 77;

/// The fields added to every message.
const ADDED_FIELDS: [(&str, Type, Label); 7] = [
    ("newer_number", Type::Uint64, Label::Optional),
    ("newer_fixed", Type::Fixed64, Label::Optional),
    ("newer_short", Type::Fixed32, Label::Optional),
    ("newer_text", Type::String, Label::Optional),
    ("newer_bytes", Type::Bytes, Label::Repeated),
    ("newer_numbers", Type::Sint32, Label::Repeated),
    ("newer_message", Type::Message, Label::Optional),
];

/// The extended schema of a hypothetical newer node.
struct NewerSchema(DescriptorPool);

fn field(name: &str, number: i32, field_type: Type, label: Label) -> FieldDescriptorProto {
    FieldDescriptorProto {
        name: Some(name.to_owned()),
        number: Some(number),
        r#type: Some(field_type.into()),
        label: Some(label.into()),
        type_name: (field_type == Type::Message).then(|| ".larder.peer.v1.Newer".to_owned()),
        ..FieldDescriptorProto::default()
    }
}

impl NewerSchema {
    fn new() -> Self {
        let mut files = schema::compile("larder/peer/v1/peer.proto");
        let file = &mut files.file[0];
        for message in &mut file.message_type {
            let oneof_cases: Vec<_> = (0..)
                .zip(&message.oneof_decl)
                .filter(|(index, _)| {
                    // Skip the synthetic `oneof` of each optional field.
                    !message.field.iter().any(|field| field.oneof_index == Some(*index) && field.proto3_optional())
                })
                .map(|(index, oneof)| FieldDescriptorProto {
                    oneof_index: Some(index),
                    ..field(
                        &format!("newer_{}", oneof.name()),
                        FIRST_ADDED_FIELD + 100 + index,
                        Type::Message,
                        Label::Optional,
                    )
                })
                .collect();
            let added = (FIRST_ADDED_FIELD..)
                .zip(ADDED_FIELDS)
                .map(|(number, (name, field_type, label))| field(name, number, field_type, label));
            message.field.extend(added.chain(oneof_cases));
        }
        for enum_type in &mut file.enum_type {
            let newer = EnumValueDescriptorProto {
                name: Some(format!("{}_NEWER", enum_type.name())),
                number: Some(ADDED_ENUM_VALUE),
                ..EnumValueDescriptorProto::default()
            };
            enum_type.value.push(newer);
        }
        let text = field("text", 1, Type::String, Label::Optional);
        file.message_type.push(DescriptorProto {
            name: Some("Newer".to_owned()),
            field: vec![text],
            ..DescriptorProto::default()
        });
        Self(DescriptorPool::from_file_descriptor_set(files).unwrap())
    }

    fn empty(&self, name: &str) -> DynamicMessage {
        DynamicMessage::new(self.0.get_message_by_name(&format!("larder.peer.v1.{name}")).unwrap())
    }

    /// Converts a frame to the newer schema and sets all added fields.
    fn frame(&self, frame: &Frame) -> DynamicMessage {
        let mut message = self.empty("Frame");
        message.transcode_from(frame).unwrap();
        self.fill(&mut message);
        message
    }

    fn encode(&self, frame: &Frame) -> Vec<u8> {
        self.frame(frame).encode_to_vec()
    }

    fn fill(&self, message: &mut DynamicMessage) {
        for (_, value) in message.fields_mut() {
            match value {
                Value::Message(inner) => self.fill(inner),
                Value::List(list) => list.iter_mut().filter_map(Value::as_message_mut).for_each(|it| self.fill(it)),
                _ => {}
            }
        }
        for (name, ..) in ADDED_FIELDS {
            let field = message.descriptor().get_field_by_name(name).unwrap();
            let value = match field.kind() {
                Kind::Uint64 | Kind::Fixed64 => Value::U64(u64::MAX),
                Kind::Fixed32 => Value::U32(u32::MAX),
                Kind::String => Value::String("newer".to_owned()),
                Kind::Bytes => Value::List(vec![Value::Bytes(Bytes::from_static(b"newer")); 3]),
                Kind::Sint32 => Value::List((-5..5).map(Value::I32).collect()),
                _ => self.unknown_message(),
            };
            message.set_field(&field, value);
        }
    }

    /// Returns a value for an added message field or `oneof` case.
    fn unknown_message(&self) -> Value {
        let mut newer = self.empty("Newer");
        newer.set_field_by_name("text", Value::String("newer".to_owned()));
        Value::Message(newer)
    }
}

/// Returns the nested message in the field `name`, or the first element if the field is a list.
fn nested_mut<'a>(message: &'a mut DynamicMessage, name: &str) -> &'a mut DynamicMessage {
    match message.get_field_by_name_mut(name).unwrap() {
        Value::Message(inner) => inner,
        Value::List(list) => list[0].as_message_mut().unwrap(),
        other => panic!("{other:?}"),
    }
}

/// Accepts a write and asserts that its value repeats the first byte of its key.
async fn check_write(write: PeerWrite) -> Result<Option<Version>, Error> {
    if let WriteOp::Put { value, .. } = &write.op {
        assert!(value.iter().all(|byte| *byte == write.key.as_bytes()[0]));
    }
    Ok(None)
}

fn request(id: u64, key: &'static str, op: Op) -> Request {
    Request { id, group: 0, key: key.into(), left_ms: 10_000, op: Some(op), ..Request::default() }
}

fn get(id: u64) -> Request {
    request(id, "k", Op::Get(proto::Get { value_len_max: 1 << 20, ..proto::Get::default() }))
}

fn frame(requests: Vec<Request>) -> Frame {
    Frame { clock: WALL_MS << 16, view: 1, groups: vec!["g".into()], requests, ..Frame::default() }
}

async fn connect_as_newer(newer: &NewerSchema) -> Raw {
    let (address, _) = node(Arc::new(WriteHandler(check_write))).await;
    let mut raw = Raw::begin(address, &newer.encode(&hello(WALL_MS))).await.unwrap();
    raw.expect_hello().await;
    raw
}

/// Receives `count` responses and returns their outcomes, sorted by ID.
async fn receive_outcomes(raw: &mut Raw, count: usize) -> Vec<Outcome> {
    let mut answers = Vec::new();
    while answers.len() < count {
        answers.extend(raw.frame().await.answers);
    }
    answers.sort_by_key(|answer| answer.id);
    answers.into_iter().map(|answer| answer.outcome.unwrap()).collect()
}

#[tokio::test]
async fn unknown_fields_in_requests_are_ignored() {
    let newer = NewerSchema::new();
    let mut raw = connect_as_newer(&newer).await;
    let condition = Some(proto::Condition { when: Some(When::IfAbsent(true)) });
    let put = proto::Put { value: "kkk".into(), condition, ..proto::Put::default() };
    let long = proto::Put { chunked_len: 6, ..proto::Put::default() };
    let sent = vec![
        get(1),
        request(2, "k", Op::Put(put)),
        request(3, "l", Op::Put(long)),
        request(4, "k", Op::Delete(proto::Delete { condition })),
        request(5, "", Op::Ping(proto::Ping {})),
    ];
    let chunks = vec![Chunk { id: 3, data: "lll".into() }, Chunk { id: 3, data: "lll".into() }];
    raw.send(&newer.encode(&Frame { chunks, ..frame(sent) }));
    let answers = receive_outcomes(&mut raw, 5).await;
    assert!(matches!(&answers[0], Outcome::Found(found) if found.value.as_deref() == Some(b"k")));
    assert!(answers[1..4].iter().all(|outcome| matches!(outcome, Outcome::Written(_))), "{answers:?}");
    assert!(matches!(answers[4], Outcome::Pong(_)));
}

#[tokio::test]
async fn unknown_operation_role_or_condition_fails_only_its_request() {
    let newer = NewerSchema::new();
    let mut raw = connect_as_newer(&newer).await;
    type Change = fn(&NewerSchema, &mut DynamicMessage);
    let changes: [(Op, Change); 4] = [
        (Op::Get(proto::Get::default()), |newer, request| {
            request.set_field_by_name("newer_op", newer.unknown_message());
        }),
        (Op::Get(proto::Get::default()), |_, request| {
            nested_mut(request, "get").set_field_by_name("asked_as", Value::EnumNumber(ADDED_ENUM_VALUE));
        }),
        (Op::Put(proto::Put::default()), |newer, request| {
            nested_mut(nested_mut(request, "put"), "condition")
                .set_field_by_name("newer_when", newer.unknown_message());
        }),
        (Op::Delete(proto::Delete::default()), |newer, request| {
            nested_mut(nested_mut(request, "delete"), "condition")
                .set_field_by_name("newer_when", newer.unknown_message());
        }),
    ];
    for (op, change) in changes {
        let mut sent = newer.frame(&frame(vec![request(1, "k", op), get(2)]));
        change(&newer, nested_mut(&mut sent, "requests"));
        raw.send(&sent.encode_to_vec());
        let answers = receive_outcomes(&mut raw, 2).await;
        assert!(matches!(&answers[0], Outcome::Failed(failed) if failed.slug == "bad-request"), "{:?}", answers[0]);
        assert!(matches!(answers[1], Outcome::Found(_)));
    }
}

/// Accepts a connection as a newer node and returns the requests that it receives.
async fn accept_as_newer(other: &mut RawNode, newer: &NewerSchema, count: usize) -> (Raw, Vec<Request>) {
    let mut raw = other.accept().await;
    raw.expect_hello().await;
    raw.send(&newer.encode(&hello(WALL_MS)));
    let requests = raw.requests(count).await;
    (raw, requests)
}

#[tokio::test]
async fn unknown_fields_in_responses_are_ignored() {
    let (newer, mut other) = (NewerSchema::new(), RawNode::start().await);
    let link = link(other.address);
    let members = Members::new([Member { weight: 3, zone: "west".into(), ..Member::new("b", "b:1") }]).unwrap();
    let version: Version = "0193a5c8e00000010000002a".parse().unwrap();
    let node = async {
        let (raw, sent) = accept_as_newer(&mut other, &newer, 6).await;
        let [value, long, not_owner, failed, written, pong] = &sent[..] else { panic!("{sent:?}") };
        let wire_version = proto::Version { reading: version.reading().to_bits(), incarnation: version.incarnation() };
        let outcome = |request: &Request, outcome| Answer { id: request.id, outcome: Some(outcome) };
        let member = proto::Member {
            name: "b".into(),
            address: "b:1".into(),
            weight: 3,
            zone: "west".into(),
            ..proto::Member::default()
        };
        let found =
            proto::Found { value: Some("v".into()), version: Some(wire_version), age_ms: 7, ..proto::Found::default() };
        let answers = vec![
            outcome(value, Outcome::Found(found)),
            outcome(long, Outcome::Found(proto::Found { chunked_len: 6, ..proto::Found::default() })),
            outcome(not_owner, Outcome::NotOwner(proto::NotOwner { members: vec![member], to: "c".into() })),
            outcome(failed, Outcome::Failed(proto::Failed { slug: "newer-slug".into(), ..proto::Failed::default() })),
            outcome(written, Outcome::Written(proto::Written { version: Some(wire_version) })),
            outcome(pong, Outcome::Pong(proto::Ping {})),
        ];
        let chunk = |data: &'static str| Chunk { id: long.id, data: data.into() };
        let chunks = vec![chunk("lon"), chunk("ger")];
        raw.send(&newer.encode(&Frame { answers, chunks, ..frame(vec![]) }));
        raw
    };
    let send_requests = async {
        tokio::join!(
            biased;
            link.get(get_request("value")),
            link.get(get_request("long")),
            link.get(get_request("not owner")),
            link.get(get_request("failed")),
            link.write(write("k", WriteOp::Delete)),
            link.probe(deadline()),
        )
    };
    let (_raw, (value, long, not_owner, failed, written, pong)) = tokio::join!(node, send_requests);
    let meta =
        PeerMeta { version, age: std::time::Duration::from_millis(7), ttl_left: None, load_start: Default::default() };
    assert_eq!(value.unwrap(), PeerResponse::Found { value: Some("v".into()), meta: Some(meta), lease: None });
    assert_eq!(long.unwrap(), found("longer"));
    assert_eq!(not_owner.unwrap(), PeerResponse::NotOwner { members, to: Some("c".into()) });
    // An unknown error kind is treated as an origin error.
    assert!(matches!(failed, Err(PeerError::Remote(error)) if error.kind() == ErrorKind::Origin));
    assert_eq!(written.unwrap(), Some(version));
    assert!(pong.is_ok());
}

#[tokio::test]
async fn unknown_response_type_fails_only_its_request() {
    let (newer, mut other) = (NewerSchema::new(), RawNode::start().await);
    let link = link(other.address);
    let node = async {
        let (raw, asked) = accept_as_newer(&mut other, &newer, 2).await;
        let answer = |request: &Request| {
            let found = proto::Found { value: Some("v".into()), ..proto::Found::default() };
            Answer { id: request.id, outcome: Some(Outcome::Found(found)) }
        };
        let mut answers = newer.frame(&Frame { answers: asked.iter().map(answer).collect(), ..frame(vec![]) });
        nested_mut(&mut answers, "answers").set_field_by_name("newer_outcome", newer.unknown_message());
        raw.send(&answers.encode_to_vec());
        raw
    };
    let send_requests = async { tokio::join!(biased; link.get(get_request("newer")), link.get(get_request("value"))) };
    let (_raw, (unknown, value)) = tokio::join!(node, send_requests);
    match unknown {
        Err(PeerError::Unreachable { message, sent: true, .. }) => assert!(message.contains("newer"), "{message}"),
        other => panic!("{other:?}"),
    }
    assert_eq!(value.unwrap(), found("v"));
}
