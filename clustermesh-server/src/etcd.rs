//! The etcd v3 services over the replica.

mod auth;
mod cluster;
mod election;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod own_urls;
mod recipe;
mod watch;

pub(crate) use kv::KvService;
pub(crate) use kv::unary::Unary;
pub use own_urls::OwnUrls;

use std::time::Duration;

use clustermesh_api::etcd::election::election_server::ElectionServer;
use clustermesh_api::etcd::lock::lock_server::LockServer;
use clustermesh_api::etcd::rpc::auth_server::AuthServer;
use clustermesh_api::etcd::rpc::cluster_server::ClusterServer;
use clustermesh_api::etcd::rpc::kv_server::KvServer;
use clustermesh_api::etcd::rpc::lease_server::LeaseServer;
use clustermesh_api::etcd::rpc::maintenance_server::MaintenanceServer;
use clustermesh_api::limits::MAX_VALUE_BYTES;
use clustermesh_process::Drain;
use clustermesh_rpc::FILE_DESCRIPTOR_SET;
use tonic::codec::CompressionEncoding;
use tonic::service::RoutesBuilder;

use crate::metrics::Metrics;
use crate::response_budget::ResponseBudget;
use crate::store::Store;

/// Largest message of a client, compressed or not: etcd's limit for a request, plus some space around it.
const MAX_MESSAGE_BYTES: usize = MAX_VALUE_BYTES + (512 << 10);

/// Adds etcd's services.
pub fn add_services(
    routes: &mut RoutesBuilder,
    (store, own_urls): (&Store, OwnUrls),
    budget: &ResponseBudget,
    metrics: &Metrics,
    drain: &Drain,
    watch_progress_notify_interval: Duration,
) {
    routes
        .add_service(
            KvServer::new(kv::KvService::new(store.clone(), budget.clone()))
                .max_decoding_message_size(MAX_MESSAGE_BYTES)
                .accept_compressed(CompressionEncoding::Gzip)
                .max_encoding_message_size(usize::MAX),
        )
        .add_service(watch::WatchService::new(
            store.clone(),
            metrics.watch.clone(),
            drain.clone(),
            watch_progress_notify_interval,
        ))
        .add_service(
            LeaseServer::new(lease::LeaseService::new(store.clone(), drain.clone()))
                .max_decoding_message_size(MAX_MESSAGE_BYTES)
                .accept_compressed(CompressionEncoding::Gzip),
        )
        .add_service(
            AuthServer::new(auth::AuthService::new(store.clone()))
                .max_decoding_message_size(MAX_MESSAGE_BYTES)
                .accept_compressed(CompressionEncoding::Gzip),
        )
        .add_service(
            ClusterServer::new(cluster::ClusterService::new(store.clone(), own_urls))
                .max_decoding_message_size(MAX_MESSAGE_BYTES)
                .accept_compressed(CompressionEncoding::Gzip),
        )
        .add_service(
            MaintenanceServer::new(maintenance::MaintenanceService::new(
                store.clone(),
                budget.clone(),
                metrics.history_failing.clone(),
            ))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .accept_compressed(CompressionEncoding::Gzip),
        )
        .add_service(
            LockServer::new(lock::LockService::new(store.clone(), drain.clone()))
                .max_decoding_message_size(MAX_MESSAGE_BYTES)
                .accept_compressed(CompressionEncoding::Gzip),
        )
        .add_service(
            ElectionServer::new(election::ElectionService::new(store.clone(), drain.clone()))
                .max_decoding_message_size(MAX_MESSAGE_BYTES)
                .accept_compressed(CompressionEncoding::Gzip),
        );
}

/// Adds `grpc.health.v1` and both versions of gRPC reflection.
///
/// # Errors
/// When the descriptors of the contract cannot be read.
pub fn add_reflection(routes: &mut RoutesBuilder) -> anyhow::Result<()> {
    // As in etcd, a server that answers is healthy. `/readyz` says more.
    let (_, health) = tonic_health::server::health_reporter();
    let builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    routes
        .add_service(health)
        .add_service(builder().build_v1()?)
        .add_service(builder().build_v1alpha()?);
    Ok(())
}
