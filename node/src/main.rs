//! Entry point of `clustermesh-node`.

fn main() -> std::process::ExitCode {
    clustermesh_process::stamp!();
    clustermesh_node::agent::program::main()
}
