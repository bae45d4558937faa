//! `clustermesh-proxy`.

fn main() -> std::process::ExitCode {
    clustermesh_process::stamp!();
    clustermesh_proxy::program::main()
}
