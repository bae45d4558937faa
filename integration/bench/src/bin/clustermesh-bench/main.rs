//! All benchmarks in one program, because linking one for each takes long.

mod agent;
mod connect;
mod encryption;
mod fabric;
mod kube;
mod mesh;
mod network;
mod proxy;
mod runtime;
mod scale;
mod soak;
mod store;
mod vm;

use std::process::{ExitCode, Termination as _};

use clap::Parser;

#[derive(Parser)]
#[command(
    about = "Benchmarks beside other products; the Makefile's bench targets build and run them"
)]
enum Command {
    #[command(hide = true)]
    Agent(agent::Arguments),
    #[command(hide = true)]
    Connect(connect::Arguments),
    Encryption(encryption::Arguments),
    Fabric(fabric::Arguments),
    Kube(kube::Arguments),
    Mesh(mesh::Arguments),
    Network(network::Arguments),
    Proxy(proxy::Arguments),
    Runtime(runtime::Arguments),
    Scale(scale::Arguments),
    Soak(soak::Arguments),
    Store(store::Arguments),
    Vm(vm::Arguments),
}

/// Each command starts the runtime that it needs: `agent` measures its own memory, and `connect` must stay one thread.
fn main() -> ExitCode {
    match Command::parse() {
        Command::Agent(arguments) => agent::run(arguments).report(),
        Command::Connect(arguments) => connect::run(arguments).report(),
        Command::Encryption(arguments) => encryption::run(arguments).report(),
        Command::Fabric(arguments) => fabric::run(arguments).report(),
        Command::Kube(arguments) => kube::run(arguments).report(),
        Command::Mesh(arguments) => mesh::run(arguments).report(),
        Command::Network(arguments) => network::run(arguments).report(),
        Command::Proxy(arguments) => proxy::run(arguments).report(),
        Command::Runtime(arguments) => runtime::run(arguments).report(),
        Command::Scale(arguments) => scale::run(arguments).report(),
        Command::Soak(arguments) => soak::run(arguments).report(),
        Command::Store(arguments) => store::run(arguments).report(),
        Command::Vm(arguments) => vm::run(arguments).report(),
    }
}
