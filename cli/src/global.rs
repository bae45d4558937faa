//! The flags that all commands have, and parsers of values that several commands take.

use std::{path::PathBuf, sync::Arc, time::Duration};

use clap::builder::{EnumValueParser, TypedValueParser as _};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, ValueEnum};
use clustermesh_api::Endpoint;
use clustermesh_kubernetes_admin::access::{Access, Target};
use tokio::sync::OnceCell;

/// The way to the server, and the output format.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// Context of the cluster in the kubeconfig [default: the current one]
    #[arg(long, global = true, value_name = "NAME")]
    pub context: Option<String>,
    /// kubeconfig file [default: as kubectl finds it]
    #[arg(long, global = true, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Namespace of the Helm chart [default: wherever it is found]
    #[arg(long, global = true, value_name = "NAME")]
    pub chart_namespace: Option<String>,
    /// `Some` if the kubeconfig leads to the server. It is filled by the first connection.
    #[arg(skip)]
    pub access: Option<Arc<OnceCell<Arc<Access>>>>,
    /// Server of the cluster, https://HOST:PORT; several: separated by commas. With this or a certificate, no kubeconfig is used
    #[arg(
        long,
        global = true,
        env = "CLUSTERMESH_ENDPOINT",
        value_name = "URL",
        value_delimiter = ',',
        default_value = "https://127.0.0.1:2379"
    )]
    pub endpoint: Vec<String>,
    /// Certificate of the CA that signed the server's certificate
    #[arg(long, global = true, env = "CLUSTERMESH_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Own certificate
    #[arg(long, global = true, env = "CLUSTERMESH_CERT", value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// Own private key
    #[arg(
        long,
        global = true,
        env = "CLUSTERMESH_KEY",
        value_name = "FILE",
        hide_env_values = true
    )]
    pub key: Option<PathBuf>,
    /// Name in the server's certificate, when it is not the endpoint's host
    #[arg(
        long,
        global = true,
        env = "CLUSTERMESH_SERVER_NAME",
        value_name = "NAME"
    )]
    pub server_name: Option<String>,
    /// Output format
    #[arg(short, long, global = true, default_value = "table", value_parser = EnumValueParser::<Format>::new().map(Output::from))]
    pub output: Output,
}

impl GlobalArgs {
    /// Chooses between the kubeconfig and a direct connection. Flags take precedence over variables, which may be left from
    /// work on another cluster. `source_of` says where the value of an argument comes from.
    pub fn choose_way(&mut self, source_of: impl Fn(&str) -> Option<ValueSource>) {
        let direct = ["endpoint", "ca", "cert", "key"].into_iter();
        let is_direct = match direct.filter_map(source_of).max() {
            Some(ValueSource::CommandLine) => true,
            Some(ValueSource::EnvVariable) => !self.names_cluster(),
            _ => false,
        };
        self.access = (!is_direct).then(Arc::default);
    }

    /// Whether a flag names a Kubernetes cluster.
    pub fn names_cluster(&self) -> bool {
        self.context.is_some() || self.kubeconfig.is_some()
    }

    pub fn target(&self) -> Target {
        Target {
            kubeconfig: self.kubeconfig.clone(),
            context: self.context.clone(),
            namespace: self.chart_namespace.clone(),
        }
    }

    /// The settings for another context of the same kubeconfig.
    pub fn of_context(&self, context: &str) -> Self {
        Self {
            context: Some(context.to_owned()),
            kubeconfig: self.kubeconfig.clone(),
            chart_namespace: self.chart_namespace.clone(),
            access: Some(Arc::default()),
            ..self.blank()
        }
    }

    /// Settings that lead to no server yet, with the same output format.
    pub fn blank(&self) -> Self {
        Self {
            context: None,
            kubeconfig: None,
            chart_namespace: None,
            access: None,
            endpoint: Vec::new(),
            ca: None,
            cert: None,
            key: None,
            server_name: None,
            output: self.output,
        }
    }
}

/// The values of `--output`. The aliases are Hubble's.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Format {
    /// For people.
    #[value(alias = "compact")]
    Table,
    /// For programs; fields are only ever added.
    #[value(alias = "jsonpb")]
    Json,
    /// The same fields as json.
    Yaml,
}

/// Form of the output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Output {
    Table,
    /// A document, which [`crate::output::json`] prints as JSON or YAML.
    Json,
}

impl From<Format> for Output {
    fn from(format: Format) -> Self {
        match format {
            Format::Table => Self::Table,
            Format::Json | Format::Yaml => Self::Json,
        }
    }
}

pub fn wants_yaml(matches: &ArgMatches) -> bool {
    let mut given = matches.get_raw("output").into_iter().flatten();
    given.any(|format| format == "yaml")
}

/// As the server checks it.
pub fn parse_replica_url(text: &str) -> Result<String, String> {
    if Endpoint::of_url(text).is_some_and(|endpoint| endpoint.port != 0) && !text.ends_with('/') {
        Ok(text.to_owned())
    } else {
        Err("it is not https://HOST:PORT".to_owned())
    }
}

/// Hours and days, too: tokens and machines live longer than commands wait.
pub fn parse_life(text: &str) -> Result<Duration, String> {
    if text == "0s" {
        return Err("must be longer than 0s".to_owned());
    }
    for (unit, seconds) in [('s', 1), ('m', 60), ('h', 3_600), ('d', 24 * 3_600)] {
        if let Some(number) = text.strip_suffix(unit)
            && !text.ends_with("ms")
        {
            let number: u32 = number
                .parse()
                .map_err(|_| format!("{text:?} is not a duration such as 30m, 24h or 7d"))?;
            return Ok(Duration::from_secs(u64::from(number) * seconds));
        }
    }
    parse_duration(text)
}

pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let split = text
        .find(|character: char| !character.is_ascii_digit())
        .unwrap_or(text.len());
    let (number, unit) = text.split_at(split);
    let factor_ms = match unit {
        "ms" => 1,
        "s" | "" => 1000,
        "m" => 60_000,
        _ => return Err(format!("unit {unit:?} is not ms, s or m")),
    };
    let number: u64 = number
        .parse()
        .map_err(|_| "expected a number and a unit, for example 30s".to_owned())?;
    let ms = number.checked_mul(factor_ms).ok_or("too long")?;
    let max_ms = u64::from(clustermesh_api::limits::WAIT_MAX_MS);
    if ms == 0 || ms > max_ms {
        return Err(format!("must be 1 ms to {} s", max_ms / 1000));
    }
    Ok(Duration::from_millis(ms))
}

/// Parses global flags and the arguments of one command, so that its tests need not import the list of commands.
#[cfg(test)]
pub fn parse<A: Args>(words: &[&str]) -> Result<(GlobalArgs, A), clap::Error> {
    use clap::FromArgMatches as _;

    let command = A::augment_args(GlobalArgs::augment_args(clap::Command::new("clustermesh")));
    let matches = command.no_binary_name(true).try_get_matches_from(words)?;
    Ok((
        GlobalArgs::from_arg_matches(&matches)?,
        A::from_arg_matches(&matches)?,
    ))
}

#[cfg(test)]
impl GlobalArgs {
    pub fn of(words: &[&str]) -> Self {
        parse::<()>(words).unwrap().0
    }
}
