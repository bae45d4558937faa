//! The CNI specification's JSON (version 1.1): configuration in, result and errors out.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::host_port::HostPort;

const PROTOCOL_TCP: u8 = 6;
const PROTOCOL_UDP: u8 = 17;

/// Versions of the specification that the plugin supports, oldest first.
pub const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
/// Longest container id, bytes.
pub const CONTAINER_ID_BYTES_MAX: usize = 256;
/// Longest interface name, bytes (IFNAMSIZ without the final zero).
pub const IFNAME_BYTES_MAX: usize = 15;
/// Largest configuration, bytes.
pub const CONFIG_BYTES_MAX: usize = 1 << 20;
/// Limit of a container's entries in `portMappings`.
pub const HOST_PORTS_MAX: usize = 1_024;

/// Error codes: those below 100 are the specification's.
pub mod code {
    /// The configuration's `cniVersion` is not supported.
    pub const INCOMPATIBLE_VERSION: u32 = 1;
    /// Unknown container: nothing needs to be cleaned up.
    pub const UNKNOWN_CONTAINER: u32 = 3;
    /// A CNI_* variable is missing or malformed.
    pub const INVALID_ENVIRONMENT: u32 = 4;
    /// A file, socket or device could not be read or written.
    pub const IO_FAILURE: u32 = 5;
    /// The configuration is not the JSON that it should be.
    pub const DECODING_FAILURE: u32 = 6;
    /// The configuration is valid JSON but cannot be used.
    pub const INVALID_CONFIG: u32 = 7;
    /// Not now: the runtime should try again.
    pub const TRY_AGAIN_LATER: u32 = 11;
    /// STATUS: the plugin cannot serve ADD.
    pub const NOT_AVAILABLE: u32 = 50;
    /// No address is left.
    pub const ADDRESSES_EXHAUSTED: u32 = 100;
    /// CHECK: the container is not as ADD left it.
    pub const CHECK_FAILED: u32 = 101;
    /// The kernel refused something.
    pub const KERNEL: u32 = 102;
    /// Another container has a port of the host.
    pub const PORT_TAKEN: u32 = 103;
}

/// An error in the specification's form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{msg}: {details} (code {code})")]
#[serde(rename_all = "camelCase")]
pub struct CniError {
    /// Version of the specification that the caller uses.
    pub cni_version: String,
    /// See [`code`].
    pub code: u32,
    /// One sentence.
    pub msg: String,
    /// The exact cause, and the remedy.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub details: String,
}

impl CniError {
    /// An error for a caller of the newest version; see [`CniError::for_version`].
    #[must_use]
    pub fn new(code: u32, msg: impl Into<String>, details: impl Into<String>) -> Self {
        Self {
            cni_version: newest().to_owned(),
            code,
            msg: msg.into(),
            details: details.into(),
        }
    }

    /// The same error in another version.
    #[must_use]
    pub fn for_version(mut self, version: &str) -> Self {
        version.clone_into(&mut self.cni_version);
        self
    }
}

/// The newest version that the plugin supports.
#[must_use]
pub const fn newest() -> &'static str {
    VERSIONS[VERSIONS.len() - 1]
}

/// A command of the runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Attach a container.
    Add,
    /// Detach a container.
    Del,
    /// Verify an attachment.
    Check,
    /// Remove attachments that are not listed.
    Gc,
    /// Say whether ADD can be served.
    Status,
    /// List versions.
    Version,
}

/// The network configuration on standard input.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Config {
    /// Version of the specification; where none is named, the oldest.
    #[serde(default, deserialize_with = "or_default")]
    pub cni_version: String,
    /// Network name.
    #[serde(default, deserialize_with = "or_default")]
    pub name: String,
    /// Name of this plugin.
    #[serde(rename = "type", default, deserialize_with = "or_default")]
    pub plugin: String,
    /// Path of the agent's socket; absent = the default.
    pub socket: Option<String>,
    /// Directory for DELs that came while the agent was down; absent = the default.
    pub queue_dir: Option<String>,
    /// True if an earlier plugin makes the container's interface.
    #[serde(default)]
    pub chained: bool,
    /// Result of the earlier plugins, or of ADD as the runtime has kept it. Whatever it is, a container can be detached.
    pub prev_result: Option<serde_json::Value>,
    /// Attachments that GC must keep; runtimes write `null` for an empty list.
    #[serde(rename = "cni.dev/valid-attachments")]
    #[serde(default, deserialize_with = "present")]
    pub valid_attachments: Option<Vec<ValidAttachment>>,
    /// Values that the runtime adds for the capabilities of the configuration; only ADD reads them.
    pub runtime_config: Option<serde_json::Value>,
}

/// Reads `null` as an absent value.
fn or_default<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Reads a list that is present; `null` is an empty one.
fn present<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<ValidAttachment>>, D::Error> {
    let list = Option::<Vec<ValidAttachment>>::deserialize(deserializer)?;
    Ok(Some(list.unwrap_or_default()))
}

/// Limits of a container, from its point of view: ingress is what it receives. 0 stands for no limit.
///
/// containerd begins these keys with a capital letter, which plugins that are written in Go overlook.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Bandwidth {
    /// Bits per second.
    #[serde(alias = "IngressRate")]
    pub ingress_rate: u64,
    /// Bits at once.
    #[serde(alias = "IngressBurst")]
    pub ingress_burst: u64,
    /// Bits per second.
    #[serde(alias = "EgressRate")]
    pub egress_rate: u64,
    /// Bits at once.
    #[serde(alias = "EgressBurst")]
    pub egress_burst: u64,
}

/// An entry of the capability `portMappings`. The keys are spelt as those of [`Bandwidth`].
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PortMapping {
    #[serde(alias = "HostPort", default)]
    host_port: u16,
    #[serde(alias = "ContainerPort")]
    container_port: u16,
    #[serde(alias = "Protocol", default)]
    protocol: String,
    #[serde(rename = "hostIP", alias = "HostIP", default)]
    host_ip: String,
}

/// Reads the list of [`Config::port_mappings`]. Entries without a port of the host count for nothing.
///
/// # Errors
/// [`code::INVALID_CONFIG`] for a list that cannot be read, and for what has no ports of TCP or UDP.
pub fn host_ports(port_mappings: &[u8]) -> Result<Vec<HostPort>, CniError> {
    if port_mappings.is_empty() {
        return Ok(Vec::new());
    }
    let wrong = |details: String| {
        let msg = "runtimeConfig.portMappings cannot be used";
        CniError::new(code::INVALID_CONFIG, msg, details)
    };
    let mappings: Vec<PortMapping> =
        serde_json::from_slice(port_mappings).map_err(|error| wrong(error.to_string()))?;
    if mappings.len() > HOST_PORTS_MAX {
        let count = mappings.len();
        return Err(wrong(format!("{count} ports, {HOST_PORTS_MAX} are taken")));
    }
    let wanted = mappings.iter().filter(|mapping| mapping.host_port != 0);
    let read = |mapping: &PortMapping| {
        let protocol = match mapping.protocol.to_ascii_lowercase().as_str() {
            "" | "tcp" => PROTOCOL_TCP,
            "udp" => PROTOCOL_UDP,
            other => return Err(wrong(format!("protocol {other:?} is neither tcp nor udp"))),
        };
        let address = match mapping.host_ip.as_str() {
            "" => None,
            ip => Some(
                ip.parse::<IpAddr>()
                    .map_err(|_| wrong(format!("hostIP {ip:?} is no address")))?,
            ),
        };
        Ok(HostPort {
            protocol,
            port: mapping.host_port,
            pod_port: mapping.container_port,
            address,
        })
    };
    wanted.map(read).collect()
}

/// State of the container's interface by `prevResult`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Expected {
    /// Addresses, with or without a prefix length.
    pub addresses: Vec<String>,
    /// Hardware address, which later plugins may have changed; empty where none is named.
    pub mac: String,
}

/// An attachment that GC must keep.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ValidAttachment {
    /// Container id.
    #[serde(rename = "containerID")]
    pub container_id: String,
    /// Interface name.
    pub ifname: String,
}

/// Result of ADD.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AddResult {
    /// Version of the specification.
    pub cni_version: String,
    /// Interfaces: host end, then container end.
    pub interfaces: Vec<Interface>,
    /// Addresses.
    pub ips: Vec<IpConfig>,
    /// Routes.
    pub routes: Vec<Route>,
    /// Contents of the container's `resolv.conf`.
    pub dns: BTreeMap<String, serde_json::Value>,
}

/// An interface in a result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Interface {
    /// Name.
    pub name: String,
    /// Hardware address.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mac: String,
    /// Largest packet, bytes (since 1.1.0).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// Network namespace; absent for the host's.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sandbox: String,
}

/// An address in a result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpConfig {
    /// Address with prefix length.
    pub address: IpNetwork,
    /// Gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<IpAddr>,
    /// Place of its interface in the result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<usize>,
    /// `4` or `6`, for callers before 1.0.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
}

/// A route in a result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// Destination.
    pub dst: IpNetwork,
    /// Gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gw: Option<IpAddr>,
}

impl AddResult {
    /// The result in the form of another version.
    #[must_use]
    pub fn for_version(mut self, version: &str) -> Self {
        version.clone_into(&mut self.cni_version);
        let before_1_0 = version.starts_with("0.");
        for ip in &mut self.ips {
            let family = if ip.address.is_ipv4() { "4" } else { "6" };
            ip.version = before_1_0.then(|| family.to_owned());
        }
        if version != "1.1.0" {
            for interface in &mut self.interfaces {
                interface.mtu = None;
            }
        }
        self
    }
}

/// The environment of a call, checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The command.
    pub command: Command,
    /// Container id; empty for commands without one.
    pub container_id: String,
    /// Path of the container's network namespace; may be empty for DEL.
    pub netns: String,
    /// Interface name in the container.
    pub ifname: String,
    /// Namespace of the workload.
    pub namespace: String,
    /// Name of the workload.
    pub name: String,
    /// UID of the pod; empty if the runtime passes none.
    pub pod_uid: String,
}

impl Call {
    /// Reads the CNI_* variables.
    ///
    /// # Errors
    /// [`code::INVALID_ENVIRONMENT`], naming the variable.
    pub fn from_environment(get: impl Fn(&str) -> Option<String>) -> Result<Self, CniError> {
        let command = match get("CNI_COMMAND").as_deref() {
            Some("ADD") => Command::Add,
            Some("DEL") => Command::Del,
            Some("CHECK") => Command::Check,
            Some("GC") => Command::Gc,
            Some("STATUS") => Command::Status,
            Some("VERSION") => Command::Version,
            Some(other) => {
                let reason = format!("{other:?} is not ADD, DEL, CHECK, GC, STATUS or VERSION");
                return Err(invalid("CNI_COMMAND", reason));
            }
            None => return Err(invalid("CNI_COMMAND", "it is not set")),
        };
        let mut call = Self {
            command,
            container_id: String::new(),
            netns: get("CNI_NETNS").unwrap_or_default(),
            ifname: String::new(),
            namespace: String::new(),
            name: String::new(),
            pod_uid: String::new(),
        };
        if matches!(command, Command::Gc | Command::Status | Command::Version) {
            return Ok(call);
        }
        call.container_id = get("CNI_CONTAINERID").unwrap_or_default();
        check_container_id(&call.container_id)?;
        call.ifname = get("CNI_IFNAME").unwrap_or_default();
        check_ifname(&call.ifname)?;
        if call.netns.is_empty() && command != Command::Del {
            return Err(invalid("CNI_NETNS", "it is not set"));
        }
        let arguments = get("CNI_ARGS").unwrap_or_default();
        for (key, value) in arguments.split(';').filter_map(|pair| pair.split_once('=')) {
            match key {
                "K8S_POD_NAMESPACE" => value.clone_into(&mut call.namespace),
                "K8S_POD_NAME" => value.clone_into(&mut call.name),
                "K8S_POD_UID" => value.clone_into(&mut call.pod_uid),
                _ => {}
            }
        }
        if command == Command::Add && (call.namespace.is_empty() || call.name.is_empty()) {
            return Err(invalid(
                "CNI_ARGS",
                "K8S_POD_NAMESPACE and K8S_POD_NAME must name the workload",
            ));
        }
        Ok(call)
    }
}

fn check_container_id(id: &str) -> Result<(), CniError> {
    let is_plain = |c: char| c.is_ascii_alphanumeric();
    let is_allowed = |c: char| is_plain(c) || matches!(c, '_' | '.' | '-');
    if id.starts_with(is_plain) && id.chars().all(is_allowed) && id.len() <= CONTAINER_ID_BYTES_MAX
    {
        return Ok(());
    }
    let reason = format!(
        "{id:?} is not 1 to {CONTAINER_ID_BYTES_MAX} letters, digits, '_', '.' and '-', starting with a letter or digit"
    );
    Err(invalid("CNI_CONTAINERID", reason))
}

fn check_ifname(name: &str) -> Result<(), CniError> {
    let bad = |c: char| c == '/' || c == ':' || c.is_whitespace() || c.is_control();
    if name.is_empty()
        || name.len() > IFNAME_BYTES_MAX
        || matches!(name, "." | "..")
        || name.contains(bad)
    {
        let reason = format!("{name:?} is not the name of an interface");
        return Err(invalid("CNI_IFNAME", reason));
    }
    Ok(())
}

fn invalid(variable: &str, reason: impl Into<String>) -> CniError {
    CniError::new(
        code::INVALID_ENVIRONMENT,
        format!("environment variable {variable} cannot be used"),
        reason,
    )
}

impl Config {
    /// Returns the limits that the runtime sets by the capability `bandwidth`.
    ///
    /// # Errors
    /// [`code::INVALID_CONFIG`] for limits that cannot be read.
    pub fn bandwidth(&self) -> Result<Option<Bandwidth>, CniError> {
        let limits = self.runtime_config.as_ref();
        let Some(limits) = limits.and_then(|config| config.get("bandwidth")) else {
            return Ok(None);
        };
        Option::<Bandwidth>::deserialize(limits).map_err(|error| {
            CniError::new(
                code::INVALID_CONFIG,
                "runtimeConfig.bandwidth cannot be used",
                error.to_string(),
            )
        })
    }

    /// Returns what the runtime sets by the capability `portMappings`, as JSON for [`host_ports`]; empty if that is
    /// nothing.
    #[must_use]
    pub fn port_mappings(&self) -> Vec<u8> {
        let config = self.runtime_config.as_ref();
        let list = config.and_then(|config| config.get("portMappings"));
        let list = list.filter(|list| !list.is_null());
        list.map_or_else(Vec::new, |list| list.to_string().into_bytes())
    }

    /// Returns the addresses that CHECK must find at an interface. Plugins after this one may have added others.
    #[must_use]
    pub fn expected(&self, ifname: &str) -> Expected {
        expected_of(self.prev_result.as_ref(), ifname)
    }

    /// Returns the addresses that an earlier plugin has given the interface; none if this plugin is not chained.
    ///
    /// # Errors
    /// [`code::INVALID_CONFIG`] if it is chained, and `prevResult` is missing or has no such address.
    pub fn chained_addresses(&self, ifname: &str) -> Result<Vec<String>, CniError> {
        if !self.chained {
            return Ok(Vec::new());
        }
        let addresses = self.expected(ifname).addresses;
        if addresses.is_empty() {
            return Err(CniError::new(
                code::INVALID_CONFIG,
                format!("prevResult is missing, or has no address of {ifname}"),
                "with \"chained\": true, clustermesh-cni must follow a plugin that makes the interface, in a .conflist",
            ));
        }
        Ok(addresses)
    }

    /// Reads the configuration.
    ///
    /// # Errors
    /// [`code::DECODING_FAILURE`] for what is not JSON of this shape or too large,
    /// [`code::INCOMPATIBLE_VERSION`] for a version that the plugin does not support.
    pub fn from_json(json: &[u8]) -> Result<Self, CniError> {
        let failure = |details: String| {
            CniError::new(
                code::DECODING_FAILURE,
                "the network configuration on standard input cannot be read",
                details,
            )
        };
        if json.len() > CONFIG_BYTES_MAX {
            return Err(failure(format!(
                "{} bytes, {CONFIG_BYTES_MAX} are taken",
                json.len()
            )));
        }
        let mut config: Self =
            serde_json::from_slice(json).map_err(|error| failure(error.to_string()))?;
        if config.cni_version.is_empty() {
            VERSIONS[0].clone_into(&mut config.cni_version);
        }
        if !VERSIONS.contains(&config.cni_version.as_str()) {
            return Err(CniError::new(
                code::INCOMPATIBLE_VERSION,
                format!("cniVersion {:?} is not supported", config.cni_version),
                format!("use one of {}", VERSIONS.join(", ")),
            ));
        }
        Ok(config)
    }
}

/// Returns what the result of an ADD says about an interface of the container.
pub(super) fn expected_of(result: Option<&serde_json::Value>, ifname: &str) -> Expected {
    let list = |key: &str| {
        let list = result.and_then(|result| result.get(key)?.as_array());
        list.map_or(&[][..], Vec::as_slice)
    };
    let text = |value: &serde_json::Value, key: &str| {
        let text = value.get(key).and_then(serde_json::Value::as_str);
        text.unwrap_or_default().to_owned()
    };
    let interfaces = list("interfaces");
    let is_ours = |interface: &serde_json::Value| {
        text(interface, "name") == ifname && !text(interface, "sandbox").is_empty()
    };
    let is_of_ours = |ip: &&serde_json::Value| {
        let place = ip.get("interface").and_then(serde_json::Value::as_u64);
        let place = place.and_then(|place| usize::try_from(place).ok());
        place.is_none_or(|place| interfaces.get(place).is_none_or(is_ours))
    };
    let mac = interfaces.iter().find(|interface| is_ours(interface));
    Expected {
        addresses: list("ips")
            .iter()
            .filter(is_of_ours)
            .map(|ip| text(ip, "address"))
            .collect(),
        mac: mac.map_or_else(String::new, |interface| text(interface, "mac")),
    }
}

#[cfg(test)]
mod tests;
