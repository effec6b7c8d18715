//! Generates the Rust messages, services and gRPC reflection descriptors from `proto/`, without protoc.
//!
//! The output is committed, so that building Larder doesn't require building the generator. It is generated here
//! because the crates that use it may not compile while it is stale.

use std::{collections::BTreeMap, env, fs, path::Path};

use protox::prost::Message;
use tonic_prost_build::Builder;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const PEER: &str = "crates/peer/src/grpc/generated";
const ETCD: &str = "crates/cluster/src/etcd/generated";

/// The content of each generated file, by its path from the root.
type Files = BTreeMap<String, Vec<u8>>;

fn generate() -> Files {
    let peer_protos = ["larder/peer/v1/peer.proto"];
    let client_protos = ["larder/v1/cache.proto", "larder/v1/lock.proto"];
    let codec = |name: &str| {
        let codec = format!("crate::grpc::wire::codec::{name}");
        tonic_prost_build::configure().bytes(".").codec_path(&codec)
    };
    let mut files = Files::new();
    // The files of one package are compiled together, because they produce a single Rust file. The peer service has no
    // generated server, which would have to build a message struct for every response.
    // A piece is rare, and would enlarge every request.
    let large = [
        "Request.op.begin_copy",
        "Request.op.update_copy",
        "Request.op.fetch_page",
        "Request.op.move_copy",
        "Request.op.read_key",
        "Answer.outcome.entry_page",
    ];
    let peer = large
        .iter()
        .fold(codec("FrameCodec").build_server(false), |peer, field| peer.boxed(format!(".larder.peer.v1.{field}")));
    add(&mut files, PEER, peer, "proto", &peer_protos);
    add(&mut files, PEER, codec("CountedCodec"), "proto", &client_protos);
    add(&mut files, ETCD, tonic_prost_build::configure().build_server(false), "proto/etcd", &["etcd.proto"]);
    let served = peer_protos.iter().chain(&client_protos);
    let descriptors = protox::compile(served, [format!("{ROOT}/proto")]).unwrap();
    files.insert(format!("{PEER}/descriptors.bin"), descriptors.encode_to_vec());
    files
}

fn add(files: &mut Files, into: &str, builder: Builder, dir: &str, protos: &[&str]) {
    let out_dir = tempfile::tempdir().unwrap();
    let descriptors = protox::compile(protos, [format!("{ROOT}/{dir}")]).unwrap();
    builder.build_transport(false).out_dir(&out_dir).compile_fds(descriptors).unwrap();
    for file in fs::read_dir(&out_dir).unwrap().map(Result::unwrap) {
        let name = file.file_name().into_string().unwrap();
        files.insert(format!("{into}/{name}"), fs::read(file.path()).unwrap());
    }
}

/// Run `cargo xtask protos` to regenerate the code.
#[test]
fn generated_proto_code_is_up_to_date() {
    let files = generate();
    assert_eq!(files.len(), 4, "{:?}", files.keys());
    for (name, expected) in files {
        let path = Path::new(ROOT).join(&name);
        if env::var_os("UPDATE_PROTOS").is_some() {
            fs::write(&path, expected).unwrap();
        } else {
            let committed = fs::read(&path).unwrap_or_default();
            assert!(committed == expected, "{name} is stale: run cargo xtask protos");
        }
    }
}
