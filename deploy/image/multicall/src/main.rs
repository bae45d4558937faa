//! The large programs of the image in one file, so that they share their libraries. The name of a hard link chooses one.

use std::path::PathBuf;
use std::process::ExitCode;

type Main = fn() -> ExitCode;

const PROGRAMS: [(&str, Main); 9] = [
    ("clustermesh", clustermesh_cli::main),
    ("clustermesh-bgp", clustermesh_bgp::main),
    (
        "clustermesh-kubernetes",
        clustermesh_kubernetes::program::main,
    ),
    ("clustermesh-node", clustermesh_node::agent::program::main),
    ("clustermesh-proxy", clustermesh_proxy::program::main),
    ("clustermesh-runtime", clustermesh_runtime::main),
    ("clustermesh-server", clustermesh_server::program::main),
    ("clustermesh-vm", clustermesh_vm_agent::main),
    // For a VM that has downloaded this file. Nodes have the small program, which takes less memory.
    (
        "clustermesh-wireguard",
        clustermesh_encryption::program::main,
    ),
];

fn main() -> ExitCode {
    clustermesh_process::stamp!();
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    clustermesh_process::static_glibc::use_builtin_name_services();
    let path = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    if let Some((_, main)) = PROGRAMS.iter().find(|(name, _)| path.ends_with(name)) {
        return main();
    }
    let names = PROGRAMS.map(|(name, _)| name).join(", ");
    eprintln!(
        "{}: this file's name chooses the program. Rename it to one of: {names}",
        path.display()
    );
    ExitCode::from(2)
}
