//! Compiles the protobuf contract without protoc. Messages are always built. gRPC clients and servers are separate, so
//! that pure crates build without tonic.

use protox::prost::Message;
use std::{env, error::Error, fs, path::PathBuf};

const PROTOS: [&str; 9] = [
    "etcd/kv.proto",
    "etcd/rpc.proto",
    "etcd/authpb.proto",
    "etcd/auth.proto",
    "etcd/cluster.proto",
    "etcd/maintenance.proto",
    "etcd/lock.proto",
    "etcd/election.proto",
    "clustermesh/v1/facts.proto",
];

/// Hubble's API, as agents serve it. Servers do not, so their descriptors do not contain these files.
const HUBBLE_PROTOS: [&str; 3] = [
    "hubble/flow.proto",
    "hubble/observer.proto",
    "hubble/peer.proto",
];

/// Tetragon's API, and our own query for the same events.
const RUNTIME_PROTOS: [&str; 3] = [
    "tetragon/events.proto",
    "tetragon/sensors.proto",
    "clustermesh/v1/runtime.proto",
];

/// The collector that agents send flows and spans to.
const COLLECTOR_PROTOS: [&str; 2] = ["otlp/logs.proto", "otlp/traces.proto"];

/// The SPIFFE Workload API and Envoy's SDS. The first has no package, so messages and services are generated together.
const SPIFFE_PROTOS: [&str; 2] = ["spiffe/workload.proto", "spiffe/sds.proto"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    println!("cargo::rerun-if-changed=build.rs");
    let protos = PROTOS
        .into_iter()
        .chain(HUBBLE_PROTOS)
        .chain(RUNTIME_PROTOS);
    let descriptors = protox::compile(protos.chain(COLLECTOR_PROTOS), ["proto"])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);

    let messages = out.join("messages");
    fs::create_dir_all(&messages)?;
    tonic_prost_build::configure()
        .build_client(false)
        .build_server(false)
        .bytes(".")
        .btree_map(".")
        .boxed(".tetragon.Process.cap")
        .boxed(".tetragon.Process.ns")
        .boxed(".tetragon.Process.binary_properties")
        .boxed(".tetragon.Process.process_credentials")
        .extern_path(".tetragon.EncodedEvent", "crate::runtime::EncodedEvent")
        .out_dir(&messages)
        .compile_fds(descriptors.clone())?;
    let of_events = protox::compile([RUNTIME_PROTOS[1]], ["proto"])?;
    fs::write(out.join("tetragon.bin"), of_events.encode_to_vec())?;

    if env::var_os("CARGO_FEATURE_GRPC").is_some() {
        let spiffe = out.join("spiffe");
        fs::create_dir_all(&spiffe)?;
        tonic_prost_build::configure()
            .build_client(false)
            .bytes(".")
            .btree_map(".")
            .out_dir(&spiffe)
            .compile_fds(protox::compile(SPIFFE_PROTOS, ["proto"])?)?;

        let services = out.join("services");
        fs::create_dir_all(&services)?;
        let of_agents = protox::compile(HUBBLE_PROTOS, ["proto"])?;
        fs::write(out.join("hubble.bin"), of_agents.encode_to_vec())?;
        // Every message is taken from the first pass, so this one emits services only.
        tonic_prost_build::configure()
            .out_dir(&services)
            .extern_path(".mvccpb", "crate::etcd::mvcc")
            .extern_path(".authpb", "crate::etcd::auth")
            .extern_path(".etcdserverpb", "crate::etcd::rpc")
            .extern_path(".v3lockpb", "crate::etcd::lock")
            .extern_path(".v3electionpb", "crate::etcd::election")
            .extern_path(".clustermesh.v1", "crate::facts")
            .extern_path(".clustermesh.runtime.v1", "crate::runtime")
            .extern_path(".tetragon", "crate::tetragon")
            .extern_path(".tetragon.EncodedEvent", "crate::runtime::EncodedEvent")
            .extern_path(".flow", "crate::hubble::flow")
            .extern_path(".observer", "crate::hubble::observer")
            .extern_path(".peer", "crate::hubble::peer")
            .extern_path(".opentelemetry.proto.collector.logs.v1", "crate::otlp")
            .extern_path(".opentelemetry.proto.collector.trace.v1", "crate::otlp")
            .compile_fds(descriptors)?;
    }
    Ok(())
}
