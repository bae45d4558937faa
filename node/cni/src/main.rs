//! Entry point of the CNI plugin.

mod plugin;

use std::io::{Read as _, Write as _};
use std::process::ExitCode;

use clustermesh_cni_core::cni::{CONFIG_BYTES_MAX, CniError, code};
use clustermesh_process::release;

fn main() -> ExitCode {
    clustermesh_process::stamp!();
    let outcome = run();
    let (text, exit) = match outcome {
        Ok(text) => (text, ExitCode::SUCCESS),
        Err(error) => (serde_json::to_string(&error).ok(), ExitCode::FAILURE),
    };
    if let Some(text) = text
        && writeln!(std::io::stdout(), "{text}").is_err()
    {
        return ExitCode::FAILURE;
    }
    exit
}

fn run() -> Result<Option<String>, CniError> {
    // Container runtimes pass no arguments.
    let first = std::env::args_os().nth(1).unwrap_or_default();
    if first == "--version" {
        return Ok(Some(format!("clustermesh-cni {}", release::description())));
    }
    let failed = |error: std::io::Error| {
        CniError::new(
            code::IO_FAILURE,
            "the plugin cannot start",
            error.to_string(),
        )
    };
    let mut stdin = Vec::new();
    std::io::stdin()
        .take(CONFIG_BYTES_MAX as u64 + 1)
        .read_to_end(&mut stdin)
        .map_err(failed)?;
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(failed)?
        .block_on(plugin::answer(|name| std::env::var(name).ok(), &stdin))
}
