//! Compiles the protobuf of our own services without protoc.

use std::{env, error::Error, fs, path::PathBuf};

use protox::prost::Message as _;

const INCLUDES: [&str; 2] = ["proto", "../proto"];
const OWN: [&str; 10] = [
    "relay",
    "session",
    "stream",
    "svids",
    "mesh",
    "local",
    "enrolment",
    "history",
    "trust",
    "roster",
];
/// The other part of the servers' API, whose code is in `clustermesh-api`.
const ETCD: [&str; 8] = [
    "kv",
    "rpc",
    "authpb",
    "auth",
    "cluster",
    "maintenance",
    "lock",
    "election",
];

fn main() -> Result<(), Box<dyn Error>> {
    for directory in INCLUDES {
        println!("cargo::rerun-if-changed={directory}");
    }
    let own = OWN.map(|name| format!("clustermesh/v1/{name}.proto"));
    let etcd = ETCD.map(|name| format!("etcd/{name}.proto"));
    let of_servers = protox::compile(etcd.iter().chain(&own), INCLUDES)?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), of_servers.encode_to_vec())?;

    let has_grpc = env::var_os("CARGO_FEATURE_GRPC").is_some();
    let mut builder = tonic_prost_build::configure()
        .build_client(has_grpc)
        .build_server(has_grpc)
        .bytes(".")
        .btree_map(".")
        .extern_path(".mvccpb", "::clustermesh_api::etcd::mvcc");
    let facts = protox::compile(["clustermesh/v1/facts.proto"], INCLUDES)?;
    let files = facts
        .file
        .iter()
        .filter(|file| file.package() == "clustermesh.v1");
    for message in files.flat_map(|file| &file.message_type) {
        let name = message.name();
        builder = builder.extern_path(
            format!(".clustermesh.v1.{name}"),
            format!("::clustermesh_api::facts::{name}"),
        );
    }
    builder.compile_fds(protox::compile(own, INCLUDES)?)?;
    Ok(())
}
