//! Entry point of `clustermesh-server`.

fn main() -> std::process::ExitCode {
    clustermesh_process::stamp!();
    clustermesh_server::program::main()
}
