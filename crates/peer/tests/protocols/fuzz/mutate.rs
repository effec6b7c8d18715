//! Mutates scripts randomly. Mutations depend only on field types, so new protocol fields are covered automatically.

use bytes::Bytes;
use fastrand::Rng;
use larder_peer::grpc::limits;
use prost::Message;
use protox::prost_reflect::{DynamicMessage, FieldDescriptor, Kind, ReflectMessage, Value};

use crate::{
    fuzz::script::{Script, Step, descriptor},
    node::WALL_MS,
    raw::framed,
};

/// Maximum mutations per case.
const MUTATIONS_MAX: usize = 5;

/// Maximum steps per case, to keep each case fast.
const STEPS_MAX: usize = 24;

/// Maximum copies of an element that one mutation adds to a list.
const ELEMENTS_MAX: usize = 64;

/// Numbers at or near the protocol's limits.
const BOUNDARY_NUMBERS: [u64; 16] = [
    0,
    1,
    2,
    63,
    limits::FRAME_COUNT_MAX as u64,
    limits::CHUNK_LEN as u64,
    limits::CHUNK_LEN as u64 + 1,
    300_000,
    limits::PARTIAL_LEN_MAX as u64,
    limits::PARTIAL_LEN_MAX as u64 + 1,
    u32::MAX as u64,
    WALL_MS,
    WALL_MS << 16,
    (WALL_MS + 59_000) << 16,
    (WALL_MS + 61_000) << 16,
    u64::MAX,
];

/// String and byte lengths at or near the protocol's limits.
const BOUNDARY_LENGTHS: [usize; 7] = [0, 1, 64, 65, 1_024, 1_025, limits::CHUNK_LEN + 1];

/// Generates a case by mutating a random script from the corpus.
pub(crate) fn generate_case(corpus: &[(String, Script)], rng: &mut Rng) -> Script {
    let mut script = corpus[rng.usize(..corpus.len())].1.clone();
    for _ in 0..rng.usize(1..=MUTATIONS_MAX) {
        let donor = &corpus[rng.usize(..corpus.len())].1;
        match rng.u8(..100) {
            0..60 => mutate_random_field(&mut script.0, &donor.0, rng),
            60..80 => mutate_steps(&mut script, donor, rng),
            80..95 => mutate_encoding(&mut script, rng),
            _ => flip_a_byte(&mut script, rng),
        }
    }
    script
}

/// Picks a boundary value or a number already in the script. Colliding IDs exercise more code than random ones.
fn pick_number(script: &DynamicMessage, rng: &mut Rng) -> u64 {
    if rng.bool() {
        return BOUNDARY_NUMBERS[rng.usize(..BOUNDARY_NUMBERS.len())];
    }
    let mut numbers = Vec::new();
    visit(&mut script.clone(), &mut |message| {
        numbers.extend(message.fields().filter_map(|(_, value)| value.as_u64()));
    });
    rng.choice(numbers).unwrap_or(1)
}

/// Calls `at` on `message` and on every message nested in it.
fn visit(message: &mut DynamicMessage, at: &mut impl FnMut(&mut DynamicMessage)) {
    at(message);
    for (_, value) in message.fields_mut() {
        match value {
            Value::Message(inner) => visit(inner, at),
            Value::List(list) => list.iter_mut().filter_map(Value::as_message_mut).for_each(|inner| visit(inner, at)),
            _ => {}
        }
    }
}

fn mutate_random_field(script: &mut DynamicMessage, donor: &DynamicMessage, rng: &mut Rng) {
    let number = pick_number(script, rng);
    let mut count = 0;
    // The script's wrapper messages have their own mutations.
    let is_protocol_message =
        |message: &DynamicMessage| message.descriptor().parent_file().package_name() != "larder.fuzz";
    visit(script, &mut |message| count += usize::from(is_protocol_message(message)));
    if count == 0 {
        return;
    }
    let chosen = rng.usize(..count);
    let mut at = 0;
    visit(script, &mut |message| {
        if !is_protocol_message(message) {
            return;
        }
        if at == chosen {
            let fields: Vec<FieldDescriptor> = message.descriptor().fields().collect();
            let set: Vec<FieldDescriptor> = message.fields().map(|(field, _)| field).collect();
            let candidates = if set.is_empty() || rng.u8(..4) == 0 { fields } else { set };
            if let Some(field) = rng.choice(candidates) {
                mutate_field(message, &field, donor, number, rng);
            }
        }
        at += 1;
    });
}

fn mutate_field(
    message: &mut DynamicMessage,
    field: &FieldDescriptor,
    donor: &DynamicMessage,
    number: u64,
    rng: &mut Rng,
) {
    if rng.u8(..8) == 0 {
        message.clear_field(field);
        return;
    }
    if !field.is_list() {
        let value = mutate_value(message.get_field(field).into_owned(), &field.kind(), number, rng);
        message.set_field(field, value);
        return;
    }
    let Value::List(list) = message.get_field_mut(field) else { return };
    let at = rng.usize(..list.len().max(1));
    match rng.u8(..6) {
        0 if !list.is_empty() => drop(list.remove(at)),
        1 if list.len() > 1 => {
            let other = rng.usize(..list.len());
            list.swap(at, other);
        }
        2 if !list.is_empty() => {
            let duplicate = vec![list[at].clone(); rng.usize(1..ELEMENTS_MAX)];
            list.extend(duplicate);
        }
        3 => list.extend(list_from_donor(donor, field, rng)),
        4 if !list.is_empty() => {
            list[at] = mutate_value(list[at].clone(), &field.kind(), number, rng);
        }
        _ => list.insert(at, mutate_value(Value::default_value(&field.kind()), &field.kind(), number, rng)),
    }
}

/// Returns the contents of a random occurrence of the same list field in `donor`.
fn list_from_donor(donor: &DynamicMessage, field: &FieldDescriptor, rng: &mut Rng) -> Vec<Value> {
    let mut found = Vec::new();
    visit(&mut donor.clone(), &mut |message| {
        if message.descriptor() == *field.parent_message()
            && let Value::List(list) = &*message.get_field(field)
        {
            found.push(list.clone());
        }
    });
    rng.choice(found).unwrap_or_default()
}

/// Returns a random replacement for a single value of the given type.
fn mutate_value(value: Value, kind: &Kind, number: u64, rng: &mut Rng) -> Value {
    let len = BOUNDARY_LENGTHS[rng.usize(..BOUNDARY_LENGTHS.len())];
    match (kind, value) {
        (Kind::Uint64 | Kind::Fixed64, _) => Value::U64(number),
        (Kind::Uint32 | Kind::Fixed32, _) => Value::U32(number as u32),
        (Kind::Bool, Value::Bool(value)) => Value::Bool(!value),
        (Kind::Enum(_), _) => Value::EnumNumber([-1, 0, 1, 2, 3, 77, i32::MAX][rng.usize(..7)]),
        (Kind::String, _) => Value::String(["k", "é", "\0"][rng.usize(..3)].repeat(len)),
        (Kind::Bytes, Value::Bytes(bytes)) if rng.bool() => Value::Bytes(bytes.slice(..bytes.len() / 2)),
        (Kind::Bytes, _) => Value::Bytes(vec![b'k'; len].into()),
        (Kind::Message(message), _) => Value::Message(DynamicMessage::new(message.clone())),
        (_, value) => value,
    }
}

fn mutate_steps(script: &mut Script, donor: &Script, rng: &mut Rng) {
    let donated = donor.0.get_field_by_name("steps").unwrap().into_owned();
    let Some(Value::List(steps)) = script.0.get_field_by_name_mut("steps") else { return };
    let at = rng.usize(..steps.len().max(1));
    match rng.u8(..4) {
        0 if !steps.is_empty() => drop(steps.remove(at)),
        1 if !steps.is_empty() => {
            let other = rng.usize(..steps.len());
            steps.swap(at, other);
        }
        2 if !steps.is_empty() => {
            let duplicate = steps[at].clone();
            steps.insert(at, duplicate);
        }
        _ => {
            let rest = steps.split_off(at.min(steps.len()));
            steps.extend(donated.as_list().unwrap().iter().cloned());
            steps.extend(rest);
        }
    }
    steps.truncate(STEPS_MAX);
}

/// Encodes a random step and corrupts its bytes.
fn mutate_encoding(script: &mut Script, rng: &mut Rng) {
    let Some(step) = rng.choice(script.steps().into_iter().enumerate()) else { return };
    let mut new = DynamicMessage::new(descriptor("larder.fuzz.Step"));
    let (name, mut bytes) = match step.1 {
        Step::Frame(frame) if rng.u8(..4) > 0 => ("message", frame.encode_to_vec()),
        Step::Frame(frame) => ("raw", framed(&frame.encode_to_vec()).to_vec()),
        Step::Message(message) => ("message", message.to_vec()),
        Step::Raw(raw) => ("raw", raw.to_vec()),
    };
    for _ in 0..rng.usize(1..4) {
        // Favour the first bytes, which determine how the rest is parsed.
        let range_len = if rng.bool() { bytes.len().min(16) } else { bytes.len() };
        let at = rng.usize(..range_len.max(1));
        match rng.u8(..5) {
            0 => bytes.truncate(at),
            1 => bytes.insert(at.min(bytes.len()), rng.u8(..)),
            2 if at < bytes.len() => drop(bytes.remove(at)),
            _ if at < bytes.len() => bytes[at] = if rng.bool() { rng.u8(..) } else { 0xff },
            _ => {}
        }
    }
    new.set_field_by_name(name, Value::Bytes(Bytes::from(bytes)));
    if let Some(Value::List(steps)) = script.0.get_field_by_name_mut("steps") {
        steps[step.0] = Value::Message(new);
    }
}

fn flip_a_byte(script: &mut Script, rng: &mut Rng) {
    let mut flip = DynamicMessage::new(descriptor("larder.fuzz.Flip"));
    let offset_max = if rng.bool() { 200 } else { 20_000 };
    flip.set_field_by_name("at", Value::U64(rng.u64(..offset_max)));
    flip.set_field_by_name("with", Value::U32(rng.u32(1..256)));
    if let Some(Value::List(flips)) = script.0.get_field_by_name_mut("flips") {
        flips.push(Value::Message(flip));
    }
}
