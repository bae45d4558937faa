//! Code that the build script generates from `proto/`, under the paths that the rest of the project uses.

#![expect(
    missing_docs,
    clippy::all,
    reason = "generated from proto/, where the comments are"
)]
#![cfg_attr(
    feature = "grpc",
    expect(
        clippy::allow_attributes,
        clippy::missing_errors_doc,
        reason = "generated services carry their own exemptions"
    )
)]

mod messages {
    pub mod mvccpb {
        include!(concat!(env!("OUT_DIR"), "/messages/mvccpb.rs"));
    }
    pub mod authpb {
        include!(concat!(env!("OUT_DIR"), "/messages/authpb.rs"));
    }
    pub mod etcdserverpb {
        include!(concat!(env!("OUT_DIR"), "/messages/etcdserverpb.rs"));
    }
    pub mod v3lockpb {
        include!(concat!(env!("OUT_DIR"), "/messages/v3lockpb.rs"));
    }
    pub mod v3electionpb {
        include!(concat!(env!("OUT_DIR"), "/messages/v3electionpb.rs"));
    }
    pub mod tetragon {
        include!(concat!(env!("OUT_DIR"), "/messages/tetragon.rs"));
    }
    pub mod clustermesh {
        pub mod runtime {
            pub mod v1 {
                include!(concat!(
                    env!("OUT_DIR"),
                    "/messages/clustermesh.runtime.v1.rs"
                ));
            }
        }
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/messages/clustermesh.v1.rs"));
        }
    }
    pub mod flow {
        include!(concat!(env!("OUT_DIR"), "/messages/flow.rs"));
    }
    pub mod observer {
        include!(concat!(env!("OUT_DIR"), "/messages/observer.rs"));
    }
    pub mod peer {
        include!(concat!(env!("OUT_DIR"), "/messages/peer.rs"));
    }
    pub mod logs {
        pub mod v1 {
            include!(concat!(
                env!("OUT_DIR"),
                "/messages/opentelemetry.proto.collector.logs.v1.rs"
            ));
        }
    }
    pub mod trace {
        pub mod v1 {
            include!(concat!(
                env!("OUT_DIR"),
                "/messages/opentelemetry.proto.collector.trace.v1.rs"
            ));
        }
    }
}

/// The etcd v3 API.
pub mod etcd {
    /// Package `mvccpb`: keys, values and events.
    pub mod mvcc {
        pub use crate::generated::messages::mvccpb::*;
    }
    /// Package `authpb`: users, roles and permissions.
    pub mod auth {
        pub use crate::generated::messages::authpb::*;
    }
    /// Package `etcdserverpb`: requests, responses and services.
    pub mod rpc {
        pub use crate::generated::messages::etcdserverpb::*;
        #[cfg(feature = "grpc")]
        include!(concat!(env!("OUT_DIR"), "/services/etcdserverpb.rs"));
    }
    /// Package `v3lockpb`: locks that a lease holds.
    pub mod lock {
        pub use crate::generated::messages::v3lockpb::*;
        #[cfg(feature = "grpc")]
        include!(concat!(env!("OUT_DIR"), "/services/v3lockpb.rs"));
    }
    /// Package `v3electionpb`: leaders that a lease holds.
    pub mod election {
        pub use crate::generated::messages::v3electionpb::*;
        #[cfg(feature = "grpc")]
        include!(concat!(env!("OUT_DIR"), "/services/v3electionpb.rs"));
    }
}

/// The messages of package `clustermesh.v1` that pure cores use. `clustermesh-rpc` has the whole package.
pub mod facts {
    pub use crate::generated::messages::clustermesh::v1::*;
}

/// The part of Hubble's API that agents serve.
pub mod hubble {
    pub use prost_types::Timestamp;

    /// Package `flow`: what was seen, and filters for it.
    pub mod flow {
        pub use crate::generated::messages::flow::*;
    }
    /// Package `observer`: flows of a node.
    pub mod observer {
        pub use crate::generated::messages::observer::*;
        #[cfg(feature = "grpc")]
        include!(concat!(env!("OUT_DIR"), "/services/observer.rs"));
    }
    /// Package `peer`: where observers are.
    pub mod peer {
        pub use crate::generated::messages::peer::*;
        #[cfg(feature = "grpc")]
        include!(concat!(env!("OUT_DIR"), "/services/peer.rs"));
    }
}

/// The part of Tetragon's API that nodes serve.
pub mod tetragon {
    pub use prost_types::{FieldMask, Timestamp};

    pub use crate::generated::messages::tetragon::*;
    #[cfg(feature = "grpc")]
    include!(concat!(env!("OUT_DIR"), "/services/tetragon.rs"));

    /// An encoded `google.protobuf.FileDescriptorSet` of the events, for their JSON form.
    pub const DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/tetragon.bin"));
}

/// Package `clustermesh.runtime.v1`.
pub mod process_events {
    pub use crate::generated::messages::clustermesh::runtime::v1::*;
    #[cfg(feature = "grpc")]
    include!(concat!(
        env!("OUT_DIR"),
        "/services/clustermesh.runtime.v1.rs"
    ));
}

/// The SPIFFE Workload API, as agents serve it.
#[cfg(feature = "grpc")]
pub mod spiffe {
    include!(concat!(env!("OUT_DIR"), "/spiffe/_.rs"));

    /// Envoy's Secret Discovery Service, on the same socket.
    pub mod sds {
        include!(concat!(
            env!("OUT_DIR"),
            "/spiffe/envoy.service.secret.v3.rs"
        ));
    }
}

/// Logs and spans as OpenTelemetry's collectors take them.
pub mod otlp {
    pub use crate::generated::messages::logs::v1::*;
    pub use crate::generated::messages::trace::v1::*;
    #[cfg(feature = "grpc")]
    include!(concat!(
        env!("OUT_DIR"),
        "/services/opentelemetry.proto.collector.trace.v1.rs"
    ));
    #[cfg(feature = "grpc")]
    include!(concat!(
        env!("OUT_DIR"),
        "/services/opentelemetry.proto.collector.logs.v1.rs"
    ));
}

/// An encoded `google.protobuf.FileDescriptorSet` of Hubble's API, which agents serve.
#[cfg(feature = "grpc")]
pub const HUBBLE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/hubble.bin"));
