//! The CNI plugin. It only reads environment and configuration, calls the agent and writes JSON.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clustermesh_client::local::connect;
use clustermesh_cni_core::cni::{
    AddResult, Call, CniError, Command, Config, Interface, IpConfig, Route, VERSIONS, code, newest,
};
use clustermesh_cni_core::ipam::Attachment;
use clustermesh_cni_core::locations::{
    DEFAULT_RUN_DIR, DEFAULT_STATE_DIR, QUEUE_NAME, SOCKET_NAME, queued_del_file,
};
use clustermesh_netlink as netlink;
use clustermesh_process::files::write_durably;
use clustermesh_rpc::v1::cni_client::CniClient;
use clustermesh_rpc::v1::{
    CniAddResponse, CniAttachment, CniBandwidth, CniCheckRequest, CniError as WireError,
    CniGcRequest, CniRequest, CniStatusRequest,
};
use prost::Message as _;
use tonic::Status;

/// Name of the plugin that runtimes call first, for a container's `lo`. This one does its work if a node has no other.
const LOOPBACK: &str = "loopback";
/// Time limit for a call: an ADD waits 5 s for its workload.
const CALL_WAIT: Duration = Duration::from_secs(30);

/// Answers one call. Returns the text for standard output.
///
/// # Errors
/// Returns the error to print on standard output, with exit code 1.
pub async fn answer(
    get: impl Fn(&str) -> Option<String>,
    stdin: &[u8],
) -> Result<Option<String>, CniError> {
    let call = Call::from_environment(get)?;
    if call.command == Command::Version {
        let version =
            Config::from_json(stdin).map_or_else(|_| newest().to_owned(), |c| c.cni_version);
        return json(&serde_json::json!({"cniVersion": version, "supportedVersions": VERSIONS}));
    }
    let config = Config::from_json(stdin)?;
    let answer = if config.plugin == LOOPBACK {
        loopback(&call, &config).await
    } else {
        serve(&call, &config).await
    };
    answer.map_err(|error| error.for_version(&config.cni_version))
}

/// Sets `lo` up, which needs no agent. The device goes away with its namespace.
async fn loopback(call: &Call, config: &Config) -> Result<Option<String>, CniError> {
    if call.command != Command::Add {
        return Ok(None);
    }
    let failed = |error: netlink::NetlinkError| {
        CniError::new(code::KERNEL, "lo cannot be set up", error.to_string())
    };
    let namespace = netlink::open_namespace(Path::new(&call.netns)).map_err(failed)?;
    let set_up = || async {
        let handle = netlink::connect()?;
        match netlink::link_by_name(&handle, "lo").await? {
            Some(lo) => netlink::set_link(&handle, lo.index, lo.mtu, true).await,
            None => Ok(()),
        }
    };
    netlink::inside(namespace, set_up).await.map_err(failed)?;
    let result = AddResult {
        interfaces: vec![Interface {
            name: call.ifname.clone(),
            sandbox: call.netns.clone(),
            ..Interface::default()
        }],
        ..AddResult::default()
    };
    json(&result.for_version(&config.cni_version))
}

async fn serve(call: &Call, config: &Config) -> Result<Option<String>, CniError> {
    let chained_addresses = match call.command {
        Command::Add => config.chained_addresses(&call.ifname)?,
        // The node stays ready while the agent restarts.
        Command::Status if config.chained => return Ok(None),
        _ => Vec::new(),
    };
    let socket = config.socket.as_ref().map_or_else(
        || Path::new(DEFAULT_RUN_DIR).join(SOCKET_NAME),
        PathBuf::from,
    );
    let channel = match connect(&socket).await {
        Ok(channel) => channel,
        Err(details) => return without_agent(call, config, details),
    };
    let mut client = CniClient::new(channel);
    let request = CniRequest {
        container_id: call.container_id.clone(),
        netns: call.netns.clone(),
        ifname: call.ifname.clone(),
        namespace: call.namespace.clone(),
        name: call.name.clone(),
        pod_uid: call.pod_uid.clone(),
        network: config.name.clone(),
        ..CniRequest::default()
    };
    match call.command {
        Command::Add => {
            let request = CniRequest {
                bandwidth: bandwidth(config)?,
                port_mappings_json: config.port_mappings().into(),
                chained_addresses,
                ..request
            };
            let response = timed(client.add(request)).await?;
            if config.chained {
                return json(&config.prev_result);
            }
            json(&add_result(call, response)?.for_version(&config.cni_version))
        }
        Command::Del => timed(client.del(request)).await.map(|_| None),
        Command::Check => {
            let expected = config.expected(&call.ifname);
            let request = CniCheckRequest {
                attachment: Some(request),
                addresses: expected.addresses,
                mac: expected.mac,
            };
            timed(client.check(request)).await.map(|_| None)
        }
        Command::Gc => {
            let Some(valid) = &config.valid_attachments else {
                return Err(CniError::new(
                    code::INVALID_CONFIG,
                    "GC without cni.dev/valid-attachments",
                    "the container runtime must send this list; without it, GC would detach every container",
                ));
            };
            let valid_attachments = valid
                .iter()
                .map(|a| CniAttachment {
                    container_id: a.container_id.clone(),
                    ifname: a.ifname.clone(),
                })
                .collect();
            let request = CniGcRequest {
                valid_attachments,
                network: config.name.clone(),
            };
            timed(client.gc(request)).await.map(|_| None)
        }
        Command::Status => timed(client.status(CniStatusRequest {}))
            .await
            .map(|_| None),
        Command::Version => Ok(None),
    }
}

fn bandwidth(config: &Config) -> Result<Option<CniBandwidth>, CniError> {
    let wanted = config.bandwidth()?;
    Ok(wanted.map(|wanted| CniBandwidth {
        ingress_bits_per_second: wanted.ingress_rate,
        ingress_burst_bits: wanted.ingress_burst,
        egress_bits_per_second: wanted.egress_rate,
        egress_burst_bits: wanted.egress_burst,
    }))
}

async fn timed<T>(
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, CniError> {
    match tokio::time::timeout(CALL_WAIT, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(from_status(&status)),
        Err(_) => Err(CniError::new(
            code::TRY_AGAIN_LATER,
            "the agent does not answer",
            format!("waited {} s", CALL_WAIT.as_secs()),
        )),
    }
}

/// Reads the agent's own error from the status. Without one, the connection broke.
fn from_status(status: &Status) -> CniError {
    match WireError::decode(status.details()) {
        Ok(error) if error.code != 0 => CniError::new(error.code, error.msg, error.details),
        _ => CniError::new(
            code::TRY_AGAIN_LATER,
            "the connection to the agent broke",
            status.message(),
        ),
    }
}

/// Queues a DEL until an agent runs. Every other call fails and must be repeated.
fn without_agent(
    call: &Call,
    config: &Config,
    details: String,
) -> Result<Option<String>, CniError> {
    let code = match call.command {
        Command::Del => {
            let dir = config.queue_dir.as_ref().map_or_else(
                || Path::new(DEFAULT_STATE_DIR).join(QUEUE_NAME),
                PathBuf::from,
            );
            return queue(&dir, call).map(|()| None);
        }
        Command::Status => code::NOT_AVAILABLE,
        _ => code::TRY_AGAIN_LATER,
    };
    Err(CniError::new(code, "the agent is not running", details))
}

fn queue(dir: &Path, call: &Call) -> Result<(), CniError> {
    let attachment = Attachment {
        container_id: call.container_id.clone(),
        ifname: call.ifname.clone(),
    };
    let path = queued_del_file(dir, &attachment);
    let stored = serde_json::to_vec(&attachment)
        .map_err(std::io::Error::from)
        .and_then(|bytes| {
            std::fs::create_dir_all(dir)?;
            write_durably(&path, &bytes)
        });
    stored.map_err(|error| {
        CniError::new(
            code::IO_FAILURE,
            "the agent is not running and DEL cannot be queued",
            format!("{}: {error}", path.display()),
        )
    })
}

fn add_result(call: &Call, response: CniAddResponse) -> Result<AddResult, CniError> {
    let bad = |what: &str| {
        CniError::new(
            code::DECODING_FAILURE,
            "the agent's answer cannot be used",
            format!("{what:?} is no address"),
        )
    };
    let gateway = |text: &str| -> Result<Option<IpAddr>, CniError> {
        if text.is_empty() {
            return Ok(None);
        }
        text.parse().map(Some).map_err(|_| bad(text))
    };
    let mut result = AddResult {
        interfaces: vec![
            Interface {
                name: response.host_interface,
                mac: response.host_mac,
                mtu: Some(response.mtu),
                sandbox: String::new(),
            },
            Interface {
                name: call.ifname.clone(),
                mac: response.container_mac,
                mtu: Some(response.mtu),
                sandbox: call.netns.clone(),
            },
        ],
        ..AddResult::default()
    };
    for address in &response.addresses {
        result.ips.push(IpConfig {
            address: address.address.parse().map_err(|_| bad(&address.address))?,
            gateway: gateway(&address.gateway)?,
            interface: Some(1),
            version: None,
        });
    }
    for route in &response.routes {
        result.routes.push(Route {
            dst: route
                .destination
                .parse()
                .map_err(|_| bad(&route.destination))?,
            gw: gateway(&route.gateway)?,
        });
    }
    if let Some(dns) = response.dns {
        result.dns = [
            ("nameservers", dns.nameservers),
            ("search", dns.search),
            ("options", dns.options),
        ]
        .into_iter()
        .filter(|(_, values)| !values.is_empty())
        .map(|(key, values)| (key.to_owned(), values.into()))
        .collect();
    }
    Ok(result)
}

/// Never fails in practice: the types have textual keys only.
fn json<T: serde::Serialize>(value: &T) -> Result<Option<String>, CniError> {
    serde_json::to_string(value).map(Some).map_err(|error| {
        CniError::new(
            code::IO_FAILURE,
            "the answer cannot be written",
            error.to_string(),
        )
    })
}

#[cfg(test)]
mod tests;
