//! The client port: TLS connections, plain pages, the JSON gateway and all gRPC services.

pub mod gateway;
pub mod grpc;
pub mod pages;
pub mod serve;
